"""The control plane between a participant and the leader: commands, reports, heartbeats and requests."""
