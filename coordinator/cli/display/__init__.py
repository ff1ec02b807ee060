"""Formats results for a terminal, or as JSON."""
