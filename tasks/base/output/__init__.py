"""Output for people and programs: reports, errors, progress, artifacts and events, and how they are rendered."""
