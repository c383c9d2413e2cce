"""Real Prefect servers and workers."""
