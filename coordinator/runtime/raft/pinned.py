"""The only module that uses pysyncobj's private names.

It works only with pysyncobj 0.3.17. Before an upgrade, review this package and run `simulations/components/raft` with
the new library. Importing this module

* refuses any other version, and ``python -O`` (the library validates with ``assert``; so do we);
* makes the library take a ready-made journal object where it expects a file name;
* replaces its unpickling by one that knows no classes (see `commands.py`). The log still *is* pickles: the library
  pickles each call of the replicated method, ``(method number, (text,))``.
"""

from __future__ import annotations

import contextlib
import math
import zlib
from typing import TYPE_CHECKING, Any

import pysyncobj.pickle
import pysyncobj.syncobj
import pysyncobj.version
from pysyncobj.config import FAIL_REASON, SyncObjConf
from pysyncobj.node import Node
from pysyncobj.syncobj import SyncObj, replicated
from pysyncobj.transport import Transport

from coordinator.runtime.raft import commands
from protocol.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from coordinator.runtime.raft.journal import Entry

__all__ = ["FAIL_REASON", "Member", "SyncObj", "SyncObjConf", "Transport", "replicated"]

PINNED_VERSION = "0.3.17"


class Member(Node):  # type: ignore[misc] # the library is untyped
    """A coordinator as the library knows it: by its id. The transport knows its address.

    Its hash is the same in every process, so that the library's sets are iterated in the same order in every replay.
    """

    def __hash__(self) -> int:
        return zlib.crc32(self.id.encode())


def check_interpreter(*, assertions: bool = __debug__, version: str = pysyncobj.version.VERSION) -> None:
    """Refuse an interpreter or a library in which the guards would not hold.

    Raises:
        ConfigError: ``python -O``, or another pysyncobj than the pinned one.
    """
    if not assertions:
        raise ConfigError("python -O", "assertions are part of the coordinator's safety; start it without -O")
    if version != PINNED_VERSION:
        raise ConfigError("pysyncobj", f"version {PINNED_VERSION} is required, {version} is installed")


check_interpreter()

_create_journal = pysyncobj.syncobj.createJournal


def _journal_or_file(journal: object = None) -> object:
    """The value of `SyncObjConf.journalFile`: our journal object itself, or a file for the unmodified library."""
    return _create_journal(journal) if isinstance(journal, str | None) else journal


pysyncobj.syncobj.createJournal = _journal_or_file
pysyncobj.pickle.loads = commands.restricted_loads
pysyncobj.pickle.load = commands.restricted_load


def log_of(raft: Any) -> Any:  # noqa: ANN401 - the library is untyped
    """The journal object."""
    return raft._SyncObj__raftLog  # noqa: SLF001 - pinned


def entry_at(raft: Any, index: int) -> Entry | None:  # noqa: ANN401 - the library is untyped
    """The log entry with that index; None: the log does not have it yet, or any more."""
    log = log_of(raft)
    position = index - log[0][1]
    entry: Entry | None = log[position] if 0 <= position < len(log) else None
    return entry


def next_index_of(raft: Any) -> dict[Any, int]:  # noqa: ANN401 - the library is untyped
    """A leader's next entry to send, per follower."""
    table: dict[Any, int] = raft._SyncObj__raftNextIndex  # noqa: SLF001 - pinned
    return table


def match_index_of(raft: Any) -> dict[Any, int]:  # noqa: ANN401 - the library is untyped
    """A leader's knowledge of each follower's acknowledged entries."""
    table: dict[Any, int] = raft._SyncObj__raftMatchIndex  # noqa: SLF001 - pinned
    return table


def first_own_index(raft: Any) -> int | None:  # noqa: ANN401 - the library is untyped
    """Index of the no-op that the latest leadership of this coordinator began with."""
    index: int | None = raft._SyncObj__noopIDx  # noqa: SLF001 - pinned
    return index


def forget_match(raft: Any, node: Member) -> None:  # noqa: ANN401 - the library is untyped
    """As a leader, forget what a follower has acknowledged."""
    if node in match_index_of(raft):
        match_index_of(raft)[node] = 0


def set_members(raft: Any, voters: Iterable[str], listeners: Iterable[str]) -> None:  # noqa: ANN401 - the library is untyped
    """Name the other coordinators that count for a majority, and those that only get the log."""
    voting = set(map(Member, voters))
    listening = set(map(Member, listeners))
    before = raft.otherNodes | raft.readonlyNodes
    raft._SyncObj__otherNodes, raft._SyncObj__readonlyNodes = voting, listening  # noqa: SLF001 - pinned
    for node in before - voting - listening:
        next_index_of(raft).pop(node, None)
        match_index_of(raft).pop(node, None)
        raft.store.cancelTransmisstion(node)
    for node in (voting | listening) - before:
        next_index_of(raft)[node] = log_of(raft)[-1][1] + 1
        match_index_of(raft)[node] = 0
        raft._SyncObj__lastResponseTime[node] = now()  # noqa: SLF001 - pinned


def set_leaders_commit(raft: Any, index: int) -> None:  # noqa: ANN401 - the library is untyped
    """Set the index that a follower must apply before it is ready. This commits nothing."""
    raft._SyncObj__leaderCommitIndex = index  # noqa: SLF001 - pinned


def now() -> float:
    """The library's clock, in seconds."""
    return float(pysyncobj.syncobj.monotonicTime())


def hold_election(raft: Any, seconds: float) -> None:  # noqa: ANN401 - the library is untyped
    """Do not stand for election within the next seconds."""
    raft._SyncObj__raftElectionDeadline = now() + seconds  # noqa: SLF001 - pinned


def election_is_due(raft: Any) -> bool:  # noqa: ANN401 - the library is untyped
    """Whether the library would stand for election now, if it had a connection."""
    return not raft._isLeader() and bool(raft._SyncObj__raftElectionDeadline < now())  # noqa: SLF001 - pinned


@contextlib.contextmanager
def no_election(raft: Any) -> Iterator[None]:  # noqa: ANN401 - the library is untyped
    """Prevent ticks in this block from starting an election, even if the timer expires."""
    deadline = raft._SyncObj__raftElectionDeadline  # noqa: SLF001 - pinned
    hold_election(raft, math.inf)
    try:
        yield
    finally:
        raft._SyncObj__raftElectionDeadline = deadline  # noqa: SLF001 - pinned


def give_up_on_leader(raft: Any) -> None:  # noqa: ANN401 - the library is untyped
    """Forget the leader, fail the commands that were forwarded to it, and reset the election timer."""
    hold_election(raft, raft._SyncObj__generateRaftTimeout())  # noqa: SLF001 - pinned
    raft._SyncObj__raftLeader = None  # noqa: SLF001 - pinned
    raft._SyncObj__onLeaderChanged()  # noqa: SLF001 - pinned


def enter_term(raft: Any, term: int) -> None:  # noqa: ANN401 - the library is untyped
    """Be a follower in a later term, without a vote and without a leader."""
    raft._SyncObj__setCurrentTerm(term, None)  # noqa: SLF001 - pinned
    raft._SyncObj__setState(pysyncobj.syncobj._RAFT_STATE.FOLLOWER)  # noqa: SLF001 - pinned
    raft._SyncObj__raftLeader = None  # noqa: SLF001 - pinned


def step_down(raft: Any) -> None:  # noqa: ANN401 - the library is untyped
    """Stop leading, as the library does when no quorum answers."""
    if raft._isLeader():  # noqa: SLF001 - pinned
        raft._SyncObj__setState(pysyncobj.syncobj._RAFT_STATE.FOLLOWER)  # noqa: SLF001 - pinned
        raft._SyncObj__raftLeader = None  # noqa: SLF001 - pinned


def set_serializer(raft: Any, serializer: object) -> None:  # noqa: ANN401 - the library is untyped
    """Replace the library's snapshot store by ours, before the first tick."""
    raft._SyncObj__serializer = serializer  # noqa: SLF001 - pinned


def load_snapshot(raft: Any, *, present: bool) -> None:  # noqa: ANN401 - the library is untyped
    """Load the snapshot now. The library would do it in the first tick, from a file of its own."""
    if present:
        raft._SyncObj__loadDumpFile(clearJournal=False)  # noqa: SLF001 - pinned
    raft._SyncObj__needLoadDumpFile = False  # noqa: SLF001 - pinned


def forget_callbacks(raft: Any) -> None:  # noqa: ANN401 - the library is untyped
    """Drop the callbacks of entries that a snapshot has covered, which the library would leak."""
    waiting = raft._SyncObj__commandsWaitingCommit  # noqa: SLF001 - pinned
    for index in [index for index in waiting if index <= raft.raftLastApplied]:
        del waiting[index]


def close_notifier(raft: Any) -> None:  # noqa: ANN401 - the library is untyped
    """Close the wake-up pipe, which the library leaves open."""
    import os

    notifier = getattr(raft, "_SyncObj__pipeNotifier", None)
    if notifier is not None:
        raft._poller.unsubscribe(notifier._PipeNotifier__pipeR)  # noqa: SLF001 - pinned
        os.close(notifier._PipeNotifier__pipeR)  # noqa: SLF001 - pinned
        os.close(notifier._PipeNotifier__pipeW)  # noqa: SLF001 - pinned
        del raft._SyncObj__pipeNotifier  # noqa: SLF001 - pinned
