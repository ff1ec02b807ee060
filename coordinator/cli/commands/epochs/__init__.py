"""Commands that inspect, export and restore epochs."""
