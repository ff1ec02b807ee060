"""Delivers outputs to their sinks."""
