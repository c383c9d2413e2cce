"""What all other groups use: the cluster file, output, the worker's own files, and small helpers."""
