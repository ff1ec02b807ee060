"""Simulates retention: the real ledger and garbage collector, with simple writers in place of participants."""
