"""Deterministic surroundings for the real state machines, without sockets or disks."""
