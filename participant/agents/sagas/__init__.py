"""Sagas: the public block, its types, and the rules by which it ends."""
