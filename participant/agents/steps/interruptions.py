"""Describes what happens to the tools and nodes of a kind if a crash interrupts them. Adapters fill it in."""

from __future__ import annotations

from typing import Literal

import msgspec


class Interruption(msgspec.Struct, frozen=True):
    """What happens to one tool or node."""

    type: Literal["tool", "toolset", "node"]
    name: str
    outcome: Literal["doubt", "tell", "repeat", "resume"]
    """A rule of ``cut_off=``, or ``resume``: it continues from its recorded steps."""
    reason: str
    needs_rule: bool = False
    """It waits for a person only because the program has declared nothing."""


class Interruptions(msgspec.Struct, frozen=True):
    """The tools and nodes of one kind."""

    items: list[Interruption]
    cut_off: dict[str, str]
    """The declared rules, and ``doubt`` for each tool that needs one. Declaring this changes no outcome."""
