"""Oracles for the exactly-once, ordered delivery of messages, steps and outputs."""
