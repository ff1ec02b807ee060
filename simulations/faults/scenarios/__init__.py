"""Named scenarios: failures known from other systems, reproduced as runs that must pass."""
