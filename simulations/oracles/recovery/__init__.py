"""Oracles that check what is restored after a failure, and on which participant."""
