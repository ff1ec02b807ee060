"""The connection to the leader, which shows that the process lives even while user code holds the event loop."""
