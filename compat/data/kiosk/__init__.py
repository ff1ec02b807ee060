"""A fixture for half-done turns, continued children, full epochs and a changed secret."""
