"""Oracles check the invariants of a simulated run against an independent record of what really happened."""
