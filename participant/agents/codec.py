"""Pickled state may name these classes here. They are defined in `participant.agents.steps.codec`."""

from participant.agents.steps.codec import Codec

__all__ = ["Codec"]
