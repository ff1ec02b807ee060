"""Utilities for the whole participant runtime: clock, tasks, threads, signals and retry backoff."""
