"""Workload `payrolls`, the odd seeds of `edits`: loops of payments, in agents and workflows, for the replay rule."""
