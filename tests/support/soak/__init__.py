"""The service under random faults, for hours: `make soak`."""
