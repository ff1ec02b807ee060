"""A small world for retention and the collector: the real ledger and collector, with writers in place of agents."""
