"""Compares checkpointing strategies on the same traffic and failures. See `docs/reference/strategies.md`."""
