"""The steps of restore-keys that need the whole cluster; :mod:`tasks.keys` compares and writes the keys."""
