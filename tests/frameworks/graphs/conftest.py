"""The shared fixtures that the tests of this folder use."""

from tests.frameworks.graphs.graph_rig import lg, llm

__all__ = ["lg", "llm"]
