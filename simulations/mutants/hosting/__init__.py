"""Mutants of placement, handovers and deploys."""
