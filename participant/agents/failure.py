"""Pickled state may name these classes here. They are defined in `participant.agents.failures.policies`."""

from participant.agents.failures.policies import Backoff, DeadLetter, DeadLettered, Retry, Stop, Stopped

__all__ = ["Backoff", "DeadLetter", "DeadLettered", "Retry", "Stop", "Stopped"]
