"""Oracles that check that each epoch is a consistent global snapshot."""
