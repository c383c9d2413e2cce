"""A cluster as a whole: its observed state, quorum and data, its locks, and the safety snapshot."""
