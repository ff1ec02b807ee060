"""The agent programming model (agents, messages, context, steps) and the logic that runs its turns. No I/O."""
