"""The base of a participant's turn log: a small file that identifies the state from which replay starts.

There are three kinds of base: fresh agents (`fresh`), a completed restore command (`order`), and the
participant's own part of a committed epoch (`snapshot`). The base, the log after its `position` and the store are
enough to restore the participant.
"""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from participant.logs.segment import CorruptLog
from participant.machine.events import Delivery, Positions
from protocol.control.messages import Restore
from protocol.shards import NO_SHARDS, Shards
from protocol.system.uptime import Clocks

if TYPE_CHECKING:
    from participant.agents.hosting.host import AgentHost
    from participant.logs.turns.shards import ReplayedShards
    from participant.machine.peers import ResumedStreams
    from participant.runtime.persistence.disk.folder import LocalFolder
    from participant.snapshots.keys.table import KeyTable

BASE_NAME: Final = "turns.json"
TURNS_FORMAT: Final = 2
"""In format 1, turns do not name their state version."""


class Outline(NamedTuple):
    """A program's declared agents, hosted kinds and targets. Only a program with the same ones can resume its log."""

    declared: tuple[str, ...]
    hosts: tuple[str, ...]
    targets: tuple[str, ...] | None


class TurnBase(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The state to which the log's records from `position` + 1 on apply."""

    cluster: str
    """The cluster's name."""
    participant: str
    incarnation: int
    session: int
    """The session that wrote the log last."""
    line: int
    """Identifies the lineage of sessions that resumed each other from this log (`protocol.channels.resumption`)."""
    position: int
    at: int
    """Wall clock in nanoseconds when the agents had this state."""
    uptime: int = 0
    """Uptime of the computer at that moment (`protocol.system.uptime`); 0: unknown."""
    boot: str = ""
    agents: tuple[str, ...]
    fresh: int = 0
    """For fresh agents: the number from which the ids of their first messages are derived."""
    fresh_of: dict[str, int] = {}
    """Per-agent overrides of `fresh`."""
    identity: str = ""
    """The cluster's identity, from which these ids are derived, too. "": the cluster has only a name."""
    was: dict[str, str] = {}
    """For fresh agents that were renamed: agent -> the name with which it began for the first time."""
    order: Restore | None = None
    input_from: int = 0
    """Position in the input log after which input enters for these agents. Older input had entered, or belongs to an
    earlier membership."""
    epoch: int = 0
    snapshot: str = ""
    """Digest of this participant's local snapshot of `epoch`; "": no epoch was committed in this incarnation."""
    repeated: Positions | None = None
    """Channel positions at the cut of `epoch`, if it reuses the snapshot of an earlier epoch."""
    lines: dict[str, int] = {}
    """Each peer's session lineage at `position`."""
    ledgers: tuple[str, ...] = ()
    """Effect ledgers that this participant has had since then (`participant.effects.coverage`), without the one in the
    local snapshot. There are several if a ledger was lost and the turn log was not."""
    resumed: str = ""
    """`protocol.members.Member.resumed` at that position."""
    closed: Shards = NO_SHARDS
    """`ShardsRecord.closed` at that position."""
    left: bool = False
    """The participant has handed its agents over, so the log is not replayed."""
    format: int = 1
    """Format of the first records after `position`."""
    outline: Outline | None = None
    """Describes the program that last wrote the log. None if an earlier release wrote it."""

    @property
    def clocks(self) -> Clocks:
        """The computer's clocks at that moment."""
        return Clocks(self.at, self.uptime, self.boot)


_decode = msgspec.json.Decoder(TurnBase).decode


class Recovered(NamedTuple):
    """The result of a replayed log."""

    base: TurnBase
    streams: dict[str, ResumedStreams]
    unrouted: tuple[Delivery, ...]
    turns: int
    input_position: int
    """Position in the input log up to which everything has entered."""
    keys: KeyTable
    """The external inputs with idempotency keys that the agents have received."""
    stepped: frozenset[tuple[int, bytes]]
    """See `Replayed.stepped`."""
    agents: tuple[str, ...]
    """The named agents of the base, and those that were resumed here since; sorted."""
    hosts: list[AgentHost]
    """The hosts of `agents` and of the on-demand agents."""
    shards: ReplayedShards
    resumed: str
    """See `protocol.members.Member.resumed`."""


def read_base(folder: LocalFolder) -> TurnBase | None:
    """Read the base; None: there is none. Blocks.

    Raises:
        CorruptLog: The file cannot be decoded.
        StoreError: An I/O operation failed.
    """
    data = folder.get(BASE_NAME)
    return None if data is None else decode_base(data, str(folder.path / BASE_NAME))


def decode_base(data: bytes, path: str) -> TurnBase:
    """The base in the bytes of its file. Raises `CorruptLog`."""
    text, _, check = data.rpartition(b"\n")
    try:
        if hashlib.sha256(text).hexdigest().encode() != check:
            raise CorruptLog(path, 0, "checksum mismatch")
        return _decode(text)
    except msgspec.MsgspecError as error:
        raise CorruptLog(path, 0, str(error)) from None


def write_base(folder: LocalFolder, base: TurnBase) -> None:
    """Replace the base durably. Blocks.

    Raises:
        StoreError: An I/O operation failed.
    """
    text = msgspec.json.encode(base)
    folder.replace(BASE_NAME, text + b"\n" + hashlib.sha256(text).hexdigest().encode())
