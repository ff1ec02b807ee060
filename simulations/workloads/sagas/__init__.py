"""Workload `sagas`: workflows that compensate after an error, or cancel a child."""
