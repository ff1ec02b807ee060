"""Creating, moving, deleting and restoring the agents of a participant."""
