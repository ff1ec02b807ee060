"""The workload `mixed`: drawn handlers with all features of a turn together, and code that changes at a restart."""
