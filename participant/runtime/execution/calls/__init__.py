"""What a running turn waits for, apart from steps: calls to other agents and durable sleeps."""
