"""Workload `same-way`: handlers that seeds draw, which must take the same way whenever their turn runs again (P11)."""
