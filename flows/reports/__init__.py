"""The report of each flow: a model that is its JSON output, and renders to blocks."""
