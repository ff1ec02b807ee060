"""Database mode (``Participant(database=)``): each worker runs a coordinator thread; the ledger is in PostgreSQL."""
