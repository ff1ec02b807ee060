"""Workload `same-way` and its variants: randomly generated handlers, which must replay deterministically (P11)."""
