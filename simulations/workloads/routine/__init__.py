"""Workload `routine`: a shop under load on a fleet that sees only routine operations (P16)."""
