"""The simulator's public names. Only a program that uses them must leave the module name ``simulations`` to Cleancut."""

from __future__ import annotations

from participant.hidden import demand_package

demand_package("simulations", "replay_files")

from simulations import Cut, Simulated, simulate  # noqa: E402 - after the check

__all__ = ["Cut", "Simulated", "simulate"]
