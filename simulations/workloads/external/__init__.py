"""Simulated external services, whose effects no rollback reverts: a bank, tools and a shared effect ledger."""
