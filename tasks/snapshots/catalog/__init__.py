"""What the stores contain: list, find, pin and prune snapshots, change segments and recovery bundles."""
