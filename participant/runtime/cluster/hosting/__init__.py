"""Agents begin, leave, arrive, are forgotten and are restored."""
