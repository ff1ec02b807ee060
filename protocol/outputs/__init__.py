"""Outputs: their identity, and the fence that refuses processes that were declared dead."""
