"""disaster-restore: choosing the data, checks, the phases, and what happens if one fails."""
