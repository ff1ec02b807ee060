"""The way to PostgreSQL, for logs, steps, the ledger and the store. Each transaction is one statement."""
