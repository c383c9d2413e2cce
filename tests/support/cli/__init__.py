"""Running the command line, and checking its output."""
