"""Named scenarios: failures that other systems had, as runs that must pass."""
