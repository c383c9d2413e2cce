"""Single keys, for restore-keys and history: select them, compare them with a snapshot, and write them back."""
