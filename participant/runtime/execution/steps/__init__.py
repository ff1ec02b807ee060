"""Executes steps and questions, and records them in an effect ledger."""
