"""The store I/O of garbage collection. `coordinator.leader.collector` schedules it."""
