"""Commands for agents and their work."""
