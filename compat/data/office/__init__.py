"""Fixtures for idempotency keys, erasure, limits, tasks, change sets, chats and preserved fields."""
