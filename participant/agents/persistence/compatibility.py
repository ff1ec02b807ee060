"""Tells code that cannot take over a kind from a single agent whose state is odd. Pure.

==============================================================  =========================================
what was tried                                                  the kind is
==============================================================  =========================================
Every account in version 1 fails.                               unfit
The same, and a few accounts in version 2 load.                 unfit
Some accounts in version 1 fail, and some load.                 fit
The last account in version 1 fails, and many in 2 load.        fit
The only librarian fails, and many agents of other kinds load.  fit
A migration awaits, so nothing could be tried.                  not judged
==============================================================  =========================================
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Sequence

MANY: Final = 6
"""So many agents that load show that one which fails is the exception."""


class Tried(NamedTuple):
    """What has come of loading the saved state of one agent."""

    agent: str
    version: int
    """Of that state."""
    outcome: Literal["loads", "raises", "refused", "untried"]
    """``raises``: a migration does. ``refused``: the state does not fit the class."""
    why: str = ""

    @property
    def failed(self) -> bool:
        """Whether it was tried, and does not load."""
        return self.outcome in {"raises", "refused"}

    @property
    def kind(self) -> str:
        """Of the agent."""
        return self.agent.partition("/")[0]


def unfit_kinds(tried: Sequence[Tried]) -> dict[str, Tried]:
    """The kinds that this code must not take over, each with one of the agents that show it."""
    good = [each for each in tried if each.outcome == "loads"]
    loading, of_kind = {(each.kind, each.version) for each in good}, Counter(each.kind for each in good)
    bad = [each for each in tried if each.failed and (each.kind, each.version) not in loading]
    if len(bad) == 1 and len(good) >= MANY:
        return {}
    failing = Counter(each.kind for each in bad)
    return {each.kind: each for each in reversed(bad) if of_kind[each.kind] < MANY * failing[each.kind]}
