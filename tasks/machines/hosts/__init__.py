"""A single host: its observed facts, its lock, its kind and its logs."""
