"""The simulator's public names. Only programs that use them must avoid having their own ``simulations`` module."""

from __future__ import annotations

from participant.hidden import require_package

require_package("simulations", "replay_files")

from simulations import Cut, Simulated, simulate  # noqa: E402 - after the check

__all__ = ["Cut", "Simulated", "simulate"]
