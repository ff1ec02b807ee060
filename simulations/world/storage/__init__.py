"""Simulated stores and disks. They keep what fsync promises and nothing more, and their objects can rot."""
