"""The shared fixtures that the tests of this folder use."""

from tests.conformance.statement_rig import rig

__all__ = ["rig"]
