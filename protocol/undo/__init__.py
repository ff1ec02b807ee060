"""Undo, redo and copy of single agents: the orders, what is kept for them, and who has to go back together."""
