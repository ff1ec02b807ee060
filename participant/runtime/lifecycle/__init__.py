"""Assembles a participant from its parts, starts it, and shuts it down."""
