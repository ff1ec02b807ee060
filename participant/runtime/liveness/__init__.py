"""Keeps the session of a participant whose event loop is held by user code, and says which code that is."""
