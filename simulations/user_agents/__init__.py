"""`simulate`: users' own agents in seeded worlds, from their own tests."""
