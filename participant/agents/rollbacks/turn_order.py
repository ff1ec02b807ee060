"""Records the order of an agent's turns in the effect ledger, so that a replay after a rollback can keep it. No I/O.

A rollback keeps each sender's messages in order, but not their interleaving. So each side effect records the turns
that have changed the state since the agent's previous one (`Entry.order`). That needs no write of its own.

A *link* names a turn, and the agent's history digest before it. Epochs save that digest, so it shows which link is
next, whichever epoch is restored. A state that no link names has an unknown order.

Input or a request that has changed nothing gets a link too, without a digest. It shows what came before another turn.

An entry also has the links of its turn's sender and callees, if these are on the same participant. They may back the
side effect (`participant.agents.rollbacks.backings`), and write no entry themselves.

An agent without fields has no order to keep. It records only the turn itself, and only if its sender may have booked
the side effect.
"""

from __future__ import annotations

import struct
from itertools import islice
from typing import TYPE_CHECKING, Final

import msgspec

from participant.agents.endings import half_done
from participant.agents.messaging.messages import child_id
from participant.agents.scheduling.timers import is_occurrence, is_tick
from protocol.envelope import OUTSIDE, Envelope
from protocol.ids import MESSAGE_ID_BYTES
from protocol.sources import READER_KIND_PREFIX

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from participant.agents.context import Context
    from participant.agents.hosting.host import AgentHost

LINKS_MAX: Final = 128
"""The turns that one side effect records. They take 1 kB, in its entry and in the agent's memory."""
_COPIES_MAX: Final = 4
"""Only the first entries of a turn have the earlier links. One is not enough, since its step may not happen."""
NAME_BYTES: Final = 4
"""A turn's *name* is the beginning of its id. Only the turns of one agent since one epoch must differ in it."""
_LINK: Final = struct.Struct(f">I{NAME_BYTES}s")
_NO_DIGEST: Final = 0xFFFFFFFF
_CALLEES_MAX: Final = 16
"""An entry looks at this many of its turn's latest calls. Earlier ones were followed by other entries."""
_decode_backers: Final = msgspec.msgpack.Decoder(dict[str, bytes]).decode


def name_of(host: AgentHost, message: Envelope) -> bytes:
    """Return the name of a message's turn. A schedule's tick has no link, and stands for the message that it sends."""
    turn_id = child_id(message.turn_id, host.id_bytes, 0) if is_tick(message) else message.turn_id
    return turn_id[:NAME_BYTES]


def note_start(host: AgentHost, turn_id: bytes) -> None:
    """Add a turn that begins to handle external input or a request."""
    host.recent_turns = host.recent_turns[-_LINK.size * (LINKS_MAX - 1) :] + _LINK.pack(_NO_DIGEST, turn_id)


def note_commit(host: AgentHost, turn_id: bytes) -> None:
    """Add a turn that is about to extend its agent's history digest."""
    earlier = host.recent_turns.removesuffix(_LINK.pack(_NO_DIGEST, turn_id))
    host.recent_turns = earlier[-_LINK.size * (LINKS_MAX - 1) :] + _LINK.pack(host.history_digest, turn_id)


def record(context: Context) -> bytes:
    """Return the `Entry.order` of a running turn, whose own link is the last. A step inside a step needs none."""
    host = context.host
    message = context._message  # noqa: SLF001 - the turn may have been abandoned, and its message may be gone
    if context.within or not (host.state.cells or _may_be_booked_by_sender(message)):
        return b""
    if not half_done.is_ordinary(host, message) or half_done.may_be_overtaken(host):
        return b""
    if not host.state.cells:
        return _LINK.pack(_NO_DIGEST, context.turn_id)
    is_early = len(host.journals.get(context.turn_id, ())) < _COPIES_MAX
    return (host.recent_turns if is_early else b"") + _LINK.pack(host.history_digest, context.turn_id)


def of_backers(context: Context, sender: bytes, resident: Callable[[str], AgentHost | None]) -> bytes:
    """Return the `Entry.order_of_backers` of a running turn: the links that no earlier entry has copied.

    `sender` is the turn's `sent_by`.
    """
    history = None if context.run is None else context.run.sequencer.history
    agents = []
    if history is not None and history.requests:
        agents = [request.target for request in islice(reversed(history.requests.values()), _CALLEES_MAX)]
    if sender:
        agents.append(read_sent_by(sender)[1])
    links = {}
    for host in filter(None, map(resident, dict.fromkeys(agents))):
        turns = host.recent_turns
        _, last, later = turns.partition(host.last_copied_turn) if host.last_copied_turn else (b"", b"", b"")
        if new := later if last else turns:
            links[str(host.id)] = new
            host.last_copied_turn = new[-_LINK.size :]
    return msgspec.msgpack.encode(links) if links else b""


def read_backers(order_of_backers: bytes) -> dict[str, bytes]:
    """Return the links by agent."""
    return _decode_backers(order_of_backers) if order_of_backers else {}


def sent_by(context: Context) -> bytes:
    """Return the `Entry.sent_by` of a running turn.

    A turn that has slept or was restored has none. An epoch has its message, and so its sender's booking. Its sender
    would otherwise wait until the turn wakes.
    """
    message = context._message  # noqa: SLF001 - as in `record`
    turn = context.host.turn
    if context.within or message.source == message.target or not _may_be_booked_by_sender(message):
        return b""
    if half_done.may_be_overtaken(context.host):
        return b""
    is_from_epoch = turn is not None and turn.is_rerun and not message.attempts
    return b"" if is_from_epoch else message.id + message.source.encode()


def read_sent_by(sent_by: bytes) -> tuple[bytes, str]:
    """Return the message's id and its sender."""
    return sent_by[:MESSAGE_ID_BYTES], sent_by[MESSAGE_ID_BYTES:].decode()


def _may_be_booked_by_sender(message: Envelope) -> bool:
    """A caller is blocked by its own record of the call. Input, schedules and an agent's own hooks have no sender.

    A source's records are input too. Their reader books nothing, and must run to deliver them again.
    """
    is_input = message.source == OUTSIDE or message.source.startswith(READER_KIND_PREFIX)
    if is_input or message.is_call or is_occurrence(message):
        return False
    return message.source != message.target or bool(message.origin)


class TurnOrder:
    """The recorded turns that have not ended again."""

    def __init__(self) -> None:
        self._by_digest: dict[int, dict[bytes, None]] = {}
        """Several turns share a digest if they have had a side effect without changing the state."""
        self._digests: dict[bytes, int] = {}
        self._ranks: dict[bytes, int] = {}
        """The place of each turn in the order, with or without a digest."""
        self._copied: set[bytes] = set()

    def add(self, order: bytes, *, with_own_turn: bool) -> None:
        """Add the links of an entry. Entries must come in the order of their claims."""
        links: Iterable[tuple[int, bytes]] = _LINK.iter_unpack(order if with_own_turn else order[: -_LINK.size])
        for digest, name in links:
            self._ranks.setdefault(name, len(self._ranks))
            if digest == _NO_DIGEST:
                continue
            self.remove(name)  # a turn that has failed after its side effect commits later
            self._by_digest.setdefault(digest, {})[name] = None
            self._digests[name] = digest

    def add_copied(self, order: bytes) -> None:
        """Add links from `of_backers`. A replay may have taken another path, so they replace earlier copies."""
        for digest, name in _LINK.iter_unpack(order):
            for outdated in self._copied.intersection((name, *self._by_digest.get(digest, ()))):
                self.remove(outdated)
            if name not in self:
                self._copied.add(name)
            self.add(_LINK.pack(digest, name), with_own_turn=True)

    def remove(self, turn_id: bytes) -> bool:
        """Forget a turn. Return whether it was recorded."""
        digest = self._digests.pop(turn_id[:NAME_BYTES], None)
        if digest is not None:
            del self._by_digest[digest][turn_id[:NAME_BYTES]]
        return digest is not None

    def due(self, host: AgentHost) -> bytes:
        """Return the name of the turn that has followed the agent's present state, or b"" if that is unknown."""
        return next(iter(self._by_digest.get(host.history_digest, ())), b"")

    def is_dead_end(self, host: AgentHost) -> bool:
        """Whether the turn that had changed the agent's present state has now ended without doing so."""
        return host.history_digest in self._by_digest and not self.due(host)

    def came_after(self, name: bytes, due: bytes) -> bool:
        """Whether a turn is recorded after the due one, with or without a digest."""
        return due in self._ranks and self._ranks.get(name, -1) > self._ranks[due]

    def was_idle_before(self, turn_id: bytes, name: bytes) -> bool:
        """Whether a turn has changed nothing, and has come before the named one. b"" stands for the last."""
        rank = self._ranks.get(turn_id[:NAME_BYTES])
        return rank is not None and turn_id not in self and rank < self._ranks.get(name, len(self._ranks))

    def leads_to(self, turn_id: bytes, later_id: bytes) -> bool:
        """Whether a turn is still to come, and is recorded as the later one or before it."""
        return turn_id in self and self._ranks[turn_id[:NAME_BYTES]] <= self._ranks.get(later_id[:NAME_BYTES], -1)

    def __contains__(self, turn_id: bytes) -> bool:
        return turn_id[:NAME_BYTES] in self._digests
