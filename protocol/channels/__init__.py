"""The data plane between two participants: items, frames, and exactly-once FIFO streams."""
