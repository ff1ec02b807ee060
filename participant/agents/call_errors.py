"""Pickled state may name these classes here. They are defined in `participant.agents.calls.errors`."""

from participant.agents.calls.errors import CallDeadlock, CallFailed, CallTimeout

__all__ = ["CallDeadlock", "CallFailed", "CallTimeout"]
