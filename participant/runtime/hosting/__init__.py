"""Agents begin, sleep, wake, leave, arrive and are restored."""
