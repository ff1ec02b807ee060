"""Fixtures for retention, on-demand agents, calls, dead letters, serializers, encryption and exported epochs."""
