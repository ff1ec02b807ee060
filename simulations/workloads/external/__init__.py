"""The simulated world outside of a cluster, which no rollback undoes: a bank, tools, a shared effect ledger."""
