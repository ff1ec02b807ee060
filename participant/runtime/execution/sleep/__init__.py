"""Idle agents leave the memory, and wake from the store."""
