"""Sources and scenarios of restores."""
