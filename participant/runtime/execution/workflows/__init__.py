"""What a workflow adds to a turn: messages that leave and arrive while it runs, children, and durable timeouts."""
