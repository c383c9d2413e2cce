"""Download or copy a snapshot, and rebuild it for a point in time."""
