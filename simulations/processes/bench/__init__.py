"""Benchmarks. Results are ratios to a reference that is measured in the same run; every sample is kept."""
