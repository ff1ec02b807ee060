"""Makes a turn that runs again take the same way (P11): it gets the same ends, for the same calls, in the same order."""
