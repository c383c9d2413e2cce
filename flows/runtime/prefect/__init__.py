"""Flows in Prefect: the only package of flows/ and tasks/ that imports Prefect."""
