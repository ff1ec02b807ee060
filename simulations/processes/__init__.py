"""Real processes on this machine: the demo, chaos runs and measurements."""
