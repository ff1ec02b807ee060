"""Runs many seeds locally or on a cluster, tracks which rare states they reach, and shrinks failing runs."""
