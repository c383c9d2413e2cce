"""The model checker of timelines."""
