"""Writes a participant's part of each epoch to the store, and reads it back in a restore."""
