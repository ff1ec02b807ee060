"""Cluster membership: hosting and moving agents, and serving the leader and operators."""
