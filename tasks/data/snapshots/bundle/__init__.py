"""Recovery bundles: what a new machine needs in addition to a snapshot."""
