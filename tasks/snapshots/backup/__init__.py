"""Take or import snapshots, upload them to all stores, and back up changes continuously."""
