"""Oracles that check that stored objects stay intact and that an epoch writes no more than necessary."""
