"""What is wrong with a cluster, and what to do about it. Start with the table in :mod:`.diagnoses`."""
