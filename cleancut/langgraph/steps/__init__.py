"""Runs the nodes, tool calls and model requests of a graph as steps."""
