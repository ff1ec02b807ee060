"""Runs agents' turns and their calls."""
