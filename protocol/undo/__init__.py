"""Undo, redo and copy of single agents: the commands, their records, and which agents must be undone together."""
