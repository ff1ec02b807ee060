"""The control connection to the leader, and liveness reporting while user code blocks the event loop."""
