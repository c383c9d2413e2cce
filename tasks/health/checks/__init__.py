"""The checks, one module for each subject. Each module declares its own in ``CHECKS``."""
