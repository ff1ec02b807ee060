"""Rules: user-defined invariants over all agents, checked against committed epochs."""
