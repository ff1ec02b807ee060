"""Rules: what must hold over all agents, and the cut that they read."""
