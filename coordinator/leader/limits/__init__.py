"""Enforces limits, the cluster-wide quotas on steps. Start with `coordinator.leader.limits.allocator`."""
