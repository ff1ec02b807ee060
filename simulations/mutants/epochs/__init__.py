"""Mutants of snapshots, and of the stores that keep them."""
