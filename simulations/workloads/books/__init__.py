"""Workload `books`: agents that decide by their state, which must agree with what they have done outside."""
