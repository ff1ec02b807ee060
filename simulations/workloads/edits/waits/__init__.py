"""The `waits` workload: workflows whose waits a deploy adds, removes, swaps or resizes."""
