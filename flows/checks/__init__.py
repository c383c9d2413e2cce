"""The checks that ask the flows what they would do or refuse; all others are in :mod:`tasks.health.checks`."""
