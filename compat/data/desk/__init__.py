"""Fixtures for open turns, framework adapters, schedules, history, backups, access tokens and logs in PostgreSQL."""
