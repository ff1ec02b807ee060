"""Simulated stores, disks and database tables. Disks keep only what fsync guarantees, and objects can be corrupted."""
