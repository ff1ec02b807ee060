"""Small worlds of their own: the Raft library, the collector, and other ways of checkpointing."""
