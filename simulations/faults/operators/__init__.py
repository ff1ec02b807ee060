"""Simulated operators, who restore and fork clusters, and move, rename and abandon agents."""
