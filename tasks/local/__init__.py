"""Files, locks and memory on the worker, the machine that runs the flows."""
