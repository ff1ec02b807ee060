"""Checks that frames from a newer incarnation are buffered until their receiver enters it (invariant I25).

After a rollback, one participant may send before another has finished restoring. The oracle counts the contiguous early
messages of each stream. The receiver must deliver all of them in the state machine step in which it enters the
incarnation; otherwise it dropped a frame and forced a retransmission. I6 covers duplicates.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from protocol.channels.frames import KIND_DATA
from protocol.channels.items import KIND_MESSAGE, split_items
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from protocol.channels.frames import FrameHeader
    from simulations.cluster.participant import ParticipantProcess

_FRAME_COSTS: Final = 1024
"""Upper bound on a buffered frame's overhead in bytes. Frames beyond the buffer limit may be dropped."""


class EarlyFrames:
    """The frames that reached one process early."""

    __slots__ = ("_bytes", "_streams", "due")

    def __init__(self) -> None:
        self._streams: dict[tuple[int, str, int], list[int]] = {}
        """(incarnation, source, its session) -> number of the item that comes next, messages so far."""
        self._bytes = 0
        self.due = False
        """The present step enters an incarnation, so `check` must run at its end."""

    def arrived(self, process: ParticipantProcess, header: FrameHeader, body: bytes) -> None:
        """Record an authenticated frame just before the state machine receives it."""
        machine = process.machine
        session = process.truth.session
        if header.kind != KIND_DATA or header.target_session != session or header.target != process.name or not session:
            return
        if machine.resumption is not None:
            return  # its streams continue where its log ends, so an early frame may be a repeated one
        begun = machine.topology is not None
        if header.incarnation < machine.incarnation:
            process.cluster.probes.hit("frame.of_older_incarnation")
        if header.incarnation < machine.incarnation or (header.incarnation == machine.incarnation and begun):
            return
        self._bytes += len(body) + _FRAME_COSTS
        if self._bytes > process.cluster.options.parked_bytes:
            return
        progress = self._streams.setdefault((header.incarnation, header.source, header.source_session), [1, 0])
        if header.first <= progress[0] < header.first + header.count:
            items = split_items(bytes(body), header.count)[progress[0] - header.first :]
            progress[0] += len(items)
            progress[1] += sum(1 for item in items if item[0] == KIND_MESSAGE)
        process.cluster.probes.hit("frame.parked")

    def enters(self) -> None:
        """Record that the process enters an incarnation in the current step."""
        self.due = bool(self._streams)

    def check(self, process: ParticipantProcess) -> None:
        """After the step, check that all early messages were delivered.

        Raises:
            Violation: I25.
        """
        if not self.due:
            return
        self.due = False
        incarnation = process.truth.incarnation
        for key, (_, messages) in list(self._streams.items()):
            if key[0] > incarnation:
                continue
            del self._streams[key]
            stream = process.truth.incoming.get(key[1])
            if key[0] < incarnation or stream is None or not _is_member(process, key[1], key[2]):
                continue
            if stream.delivered < messages:
                raise Violation(
                    "I25",
                    f"{stream}: {messages} messages had come early, {stream.delivered} are handed on at the start",
                )
            if messages:
                process.cluster.probes.hit("frame.unparked")
        if not self._streams:
            self._bytes = 0


def _is_member(process: ParticipantProcess, name: str, session: int) -> bool:
    """Whether this exact session is a member. A successor that continues from its log resends everything."""
    topology = process.machine.topology
    return topology is not None and any(member.id == name and member.session == session for member in topology.members)
