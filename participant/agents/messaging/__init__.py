"""Message types: their names, versions and encoding."""
