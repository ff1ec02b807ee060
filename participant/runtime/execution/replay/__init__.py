"""Deterministic replay: a turn that runs again gets the same outcomes for the same calls, in the same order."""
