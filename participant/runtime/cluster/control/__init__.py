"""What a participant and the leader tell each other: orders, reports, heartbeats and requests."""
