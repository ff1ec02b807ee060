"""The home of a participant's log in PostgreSQL. Only a participant with ``log=`` imports it."""
