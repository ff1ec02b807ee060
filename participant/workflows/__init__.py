"""Workflows: long processes that are written as one function, and run as one turn of an on-demand agent."""
