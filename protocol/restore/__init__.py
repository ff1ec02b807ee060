"""Restoring an epoch: restore plans, agent renames and moves, forks, and the ancestry of incarnations."""
