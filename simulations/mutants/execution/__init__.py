"""Mutants of turns, steps, calls and replay."""
