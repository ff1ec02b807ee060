"""The connection to the coordinators: orders, reports and heartbeats, also while user code holds the event loop."""
