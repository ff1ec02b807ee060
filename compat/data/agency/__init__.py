"""Fixtures for workflows, patched handlers, sources, budgets and transactions."""
