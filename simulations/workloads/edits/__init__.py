"""Workload `edits`: payments in every spelling, whose code and data are edited while their turns are open."""
