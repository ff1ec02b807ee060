"""Records the data that a release stores, and opens it with this checkout."""
