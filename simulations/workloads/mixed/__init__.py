"""Workload `mixed`: randomly generated handlers that combine all turn features, with code changes across restarts."""
