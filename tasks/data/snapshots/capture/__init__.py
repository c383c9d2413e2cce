"""Getting a snapshot into the stores: from a member, from a data directory, or from a file."""
