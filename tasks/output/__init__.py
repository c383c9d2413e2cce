"""Output for people: plans, tables, progress and artifacts."""
