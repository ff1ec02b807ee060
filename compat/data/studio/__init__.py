"""Fixtures for workspaces, undo, sleeping turns, declared schedules and database mode."""
