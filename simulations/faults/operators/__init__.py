"""Operators: they restore and fork clusters, and move, rename and give up agents."""
