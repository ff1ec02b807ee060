"""Durable storage: the local folder, PostgreSQL, effect ledgers and epoch files."""
