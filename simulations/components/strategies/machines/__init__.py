"""The strategies. Each is a pure machine for one participant, and a pure function that plans a recovery."""
