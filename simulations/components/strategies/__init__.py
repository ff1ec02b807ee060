"""Ways of checkpointing side by side, on the same traffic and failures. See `docs/reference/strategies.md`."""
