"""Mutants of failure detection, failover and rollbacks."""
