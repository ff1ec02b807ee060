"""The back ends of the effect ledger: the participant's log, PostgreSQL and Redis."""
