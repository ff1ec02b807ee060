"""A cluster of real processes on this machine: the demo, and runs of topology and script files."""
