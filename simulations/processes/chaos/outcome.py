"""The result of a chaos run, a test that injects faults into a cluster of real processes."""

from __future__ import annotations

import msgspec

from simulations.processes.demo import bank


class Outcome(bank.Result, kw_only=True):
    """The result of a run, as ``--json`` prints it."""

    seed: int = 0
    faults: dict[str, int] = msgspec.field(default_factory=dict)
    """Number of failures of each kind."""
    ended_by_themselves: int = 0
    """Processes that ended because they were fenced."""
    calm_seconds: float = 0.0
    """Seconds from the last failure until all participants worked again."""
    incarnation: int = 0
    alert_seconds: list[float] = msgspec.field(default_factory=list)
    """With ``--hosts``: the time from each partition between two participants until its alert."""
    inputs: int = 0
    """With a log in PostgreSQL: acknowledged inputs."""
    replies: int = 0
    """How many of the acknowledged inputs were answered calls."""
    longest_waits: dict[str, list[float]] = msgspec.field(default_factory=dict)
    """With ``--database`` or ``--routine``: failure kind -> the slowest caller's wait in seconds, per occurrence."""
    interventions: int | None = None
    """With ``--routine``: how many of the problems would have needed an operator."""
    operations: int = 0
    """With ``--histories``: the requests of all clients."""
    version: int = 1
    """With a log in PostgreSQL: the newest state version that was deployed."""
