"""A cluster's stores and their contents: snapshots, segments and recovery bundles, and how to find and prune them."""
