"""Tracks agent names in runs where an operator renames agents during a rollback.

An agent's *first* name is its name at the start of the run, and oracles identify its work by it. A restarted program
may declare a different name (`declare`). Senders must use the name that is valid in the current incarnation (`began`).
This module computes that name from the operator's requests, independently of the product.
"""

from __future__ import annotations

from typing import Final

SEPARATOR: Final = "."
"""Separates a first name from the number of a later name."""


def first_of(agent: str) -> str:
    """The first name of an agent, from any of its names."""
    return agent.partition(SEPARATOR)[0]


class Names:
    """The names of all agents in a run. Like program code, they are not part of any snapshot."""

    def __init__(self) -> None:
        self._called: dict[str, str] = {}
        self._declared: dict[str, str] = {}
        self._numbers: dict[str, int] = {}
        self._by_incarnation: dict[int, dict[str, str]] = {}
        """Incarnation -> first name -> name, for agents whose name differs."""

    def now(self, first: str) -> str:
        """The name that other agents must use now."""
        return self._called.get(first, first)

    def name_in(self, incarnation: int, first: str) -> str:
        """The name of an agent in an incarnation, which need not be the newest."""
        return self._by_incarnation.get(incarnation, {}).get(first, first)

    def first_in(self, incarnation: int, name: str) -> str:
        """The first name of the agent that has this name in an incarnation."""
        return next(
            (first for first, current in self._by_incarnation.get(incarnation, {}).items() if current == name), name
        )

    @property
    def has_renames(self) -> bool:
        """Whether any incarnation has renamed an agent."""
        return any(self._by_incarnation.values())

    def was_renamed(self, name: str) -> bool:
        """Whether any incarnation has renamed an agent from or to this name."""
        return any(name in mapping or name in mapping.values() for mapping in self._by_incarnation.values())

    def declared(self, first: str) -> str:
        """The name that a program declares if it is started now."""
        return self._declared.get(first, first)

    def declare(self, first: str) -> str:
        """Give an agent a new, unused name in all programs that are started from now on."""
        number = self._numbers[first] = self._numbers.get(first, 0) + 1
        self._declared[first] = f"{first}{SEPARATOR}{number}"
        return self._declared[first]

    def began(self, incarnation: int, base: int, renames: dict[str, str]) -> None:
        """Record the start of an incarnation and compute its agent names.

        Args:
            incarnation: The new incarnation.
            base: Incarnation of the epoch from which it begins.
            renames: Name in that epoch -> new name.
        """
        inherited = self._by_incarnation.get(base, {})
        firsts = {name: first for first, name in inherited.items()}
        mapping = dict(inherited)
        for old, new in renames.items():
            mapping[firsts.get(old, old)] = new
        self._by_incarnation[incarnation] = self._called = mapping
