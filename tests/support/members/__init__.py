"""Facts and plans of members."""
