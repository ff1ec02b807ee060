"""PostgreSQL access for logs, steps, the ledger and the store. Each transaction is a single statement."""
