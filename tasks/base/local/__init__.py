"""Files and locks on the worker, the machine that runs the flows."""
