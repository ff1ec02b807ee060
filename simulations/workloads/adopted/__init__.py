"""Workload `adopted`: turns that an earlier release has begun without a script continue after the upgrade."""
