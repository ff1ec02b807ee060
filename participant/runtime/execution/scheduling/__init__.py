"""Decides which agent runs next, and takes each turn from the start of its handler to its commit or failure."""
