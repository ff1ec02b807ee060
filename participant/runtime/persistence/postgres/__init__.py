"""The PostgreSQL backend of a participant's log. Imported only when ``log=`` is set."""
