"""Decides whether newly deployed code is compatible with the saved state of a kind of agent. No I/O.

A host first loads a sample of the saved agents. Isolated failures must not block a rollout, but systematic ones must.
In these examples, ``account`` and ``librarian`` are kinds, and versions are those of the saved state:

==============================================================  =========================================
result of loading the samples                                   the kind is
==============================================================  =========================================
Every account in version 1 fails.                               incompatible
The same, and a few accounts in version 2 load.                 incompatible
Some accounts in version 1 fail, and some load.                 compatible
The last account in version 1 fails, and many in 2 load.        compatible
The only librarian fails, and many agents of other kinds load.  compatible
A migration awaits, so nothing could be tried.                  undecided
==============================================================  =========================================
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Final, Literal, NamedTuple

MANY: Final = 6
"""If this many agents load for each one that fails, the failures count as exceptions."""


class LoadResult(NamedTuple):
    """The result of trying to load one agent's saved state."""

    agent: str
    version: int
    """The version of the saved state."""
    outcome: Literal["loads", "raises", "refused", "untried"]
    """``raises``: a migration raised. ``refused``: the state is incompatible with the class."""
    why: str = ""

    @property
    def failed(self) -> bool:
        """Whether it was tried, and does not load."""
        return self.outcome in {"raises", "refused"}

    @property
    def kind(self) -> str:
        """The agent's kind."""
        return self.agent.partition("/")[0]


def incompatible_kinds(tried: Sequence[LoadResult]) -> dict[str, LoadResult]:
    """The kinds that this code must not take over, each with one failing agent as an example."""
    good = [result for result in tried if result.outcome == "loads"]
    loadable_versions = {(result.kind, result.version) for result in good}
    loaded_by_kind = Counter(result.kind for result in good)
    bad = [result for result in tried if result.failed and (result.kind, result.version) not in loadable_versions]
    if len(bad) == 1 and len(good) >= MANY:
        return {}
    failing = Counter(result.kind for result in bad)
    return {
        result.kind: result for result in reversed(bad) if loaded_by_kind[result.kind] < MANY * failing[result.kind]
    }
