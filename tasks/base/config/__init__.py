"""The cluster file: its keys, its validation, and the cluster that it describes."""
