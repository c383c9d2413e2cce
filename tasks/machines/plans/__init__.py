"""Plans: their model, the executor that applies them, and how they are shown."""
