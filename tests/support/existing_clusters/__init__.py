"""Clusters as other tools set them up."""
