"""Names effect ledgers, and decides whether the available one *covers* another: has all its records. No I/O.

A local snapshot names the participant's effect ledger and, for each agent, any others that may have its steps
(`AgentHost.unreachable_ledgers`). The participant that restores the agent has just one ledger. Those that it does not
cover are unreachable: a step without an entry may then have run anyway, so it goes to its resolver or is in doubt.

An agent keeps its list of unreachable ledgers through epochs and restarts. Replayed work, and all that it causes,
reuses its earlier step ids, and there is no way to tell when the last of it is over. Only an operator can clear the
list (`ParticipantConfig.settled_ledgers`).

Names:
    * ``<participant>/<hex>``: a log in a participant's folder. Each new folder gets a new name.
    * ``shared``: a permanent ledger that all participants use.
    * ``postgresql:<hex>``: the ledger of all participants whose logs are in one database, unique to that database.
    * ``none``: there was no ledger, so no step ran.
    * ``<participant>@<session>``: the name is unknown, because an older release wrote the local snapshot, or none was
      written (session 0). An empty participant means some other participant.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

from protocol.limits import LEDGERS_CARRIED_MAX

SHARED: Final = "shared"
IN_DATABASE: Final = "postgresql:"
NONE: Final = "none"
MANY: Final = "many/others"
"""Replaces a list of names that has grown too long."""


def unnamed(participant: str, session: int) -> str:
    """The placeholder name for the ledger that a participant used from this session on."""
    return f"{participant}@{session}"


def is_unnamed(name: str) -> bool:
    """Whether this is a placeholder for a ledger whose name was not recorded."""
    return "@" in name


def is_shared(name: str) -> bool:
    """Whether all participants can reach this ledger."""
    return name == SHARED or name.startswith(IN_DATABASE)


def covered_by_shared(name: str) -> bool:
    """Whether the shared ledger covers the named one."""
    return name in (SHARED, NONE) or is_unnamed(name)


def covered_by_none(name: str) -> bool:
    """Whether a participant without a ledger may forget this name."""
    return name == NONE or is_unnamed(name)


class LedgerCoverage(NamedTuple):
    """A ledger in a participant's folder."""

    name: str
    participant: str
    adopted: bool
    """The folder was in use before the ledger had a name: whatever this participant has done is in it."""
    late: bool
    """An earlier process of this participant used another folder."""

    def covers(self, name: str) -> bool:
        """Whether this ledger has every record that the named one may have."""
        if name in (self.name, NONE):
            return True
        participant, at, session = name.rpartition("@")
        if not at or participant != self.participant:
            return False
        return self.adopted or (session == "0" and not self.late)


def added(known: dict[str, None], names: Iterable[str]) -> dict[str, None]:
    """Append names to an ordered set. If it grows too large, it collapses to `MANY`."""
    new = [name for name in names if name not in known]
    if not new:
        return known
    merged = {**known, **dict.fromkeys(new)}
    return merged if len(merged) <= LEDGERS_CARRIED_MAX else {MANY: None}


def shown(names: Iterable[str]) -> str:
    """Describe unreachable ledgers and their participants, for an error message."""
    ordered = sorted(names)
    hosts = dict.fromkeys(name.partition("/")[0].partition("@")[0] or "another participant" for name in ordered)
    return f"{', '.join(hosts)}, whose effect ledger is not known here ({', '.join(ordered)})"
