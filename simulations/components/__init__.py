"""Standalone simulations: Raft, retention, transports, database restores and alternative checkpointing strategies."""
