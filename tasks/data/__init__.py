"""A cluster's data: its snapshots, its other copies, and what members report about it."""
