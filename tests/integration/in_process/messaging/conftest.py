"""The shared fixtures that the tests of this folder use."""

from tests.integration.in_process.agents.on_demand_rig import world

__all__ = ["world"]
