"""`simulate`: lets users' tests run their own agents in a deterministic simulated cluster."""
