"""Answers operators' requests to a participant: steps, questions, turns, and the check before a restore."""
