"""Undo, redo and copy for agents with ``undo=``. It is imported only when needed."""
