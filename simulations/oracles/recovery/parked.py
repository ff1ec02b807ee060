"""I25: messages of a newer incarnation are kept, and delivered once as soon as their receiver is in it.

This judge notes frames that came early: for each stream the messages without a gap, in order. When the receiver enters the incarnation, it must
hand all of them on in the same step. Otherwise a frame was dropped, and the sender would have to send it again. I6 judges that nothing is
delivered twice.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from protocol.channels.frames import KIND_DATA
from protocol.channels.items import KIND_MESSAGE, split_items
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from protocol.channels.frames import FrameHeader
    from simulations.cluster.participant import ParticipantLife

_FRAME_COSTS: Final = 1024
"""More than a kept frame takes beside its bytes. The product may drop frames beyond its own limit."""


class EarlyFrames:
    """Early frames of one life."""

    __slots__ = ("_bytes", "_streams", "due")

    def __init__(self) -> None:
        self._streams: dict[tuple[int, str, int], list[int]] = {}
        """(incarnation, source, its session) -> number of the item that comes next, messages so far."""
        self._bytes = 0
        self.due = False
        """The present step enters an incarnation, so `check` must run at its end."""

    def arrived(self, life: ParticipantLife, header: FrameHeader, body: bytes) -> None:
        """A genuine frame is about to be given to the machine."""
        machine, session = life.machine, life.ghost.session
        if header.kind != KIND_DATA or header.target_session != session or header.target != life.name or not session:
            return
        if machine.resumption is not None:
            return  # its streams continue where its log ends, so an early frame may be a repeated one
        begun = machine.topology is not None
        if header.incarnation < machine.incarnation:
            life.cluster.probes.hit("frame.of_older_incarnation")
        if header.incarnation < machine.incarnation or (header.incarnation == machine.incarnation and begun):
            return
        self._bytes += len(body) + _FRAME_COSTS
        if self._bytes > life.cluster.options.parked_bytes:
            return
        known = self._streams.setdefault((header.incarnation, header.source, header.source_session), [1, 0])
        if header.first <= known[0] < header.first + header.count:
            items = split_items(bytes(body), header.count)[known[0] - header.first :]
            known[0] += len(items)
            known[1] += sum(1 for item in items if item[0] == KIND_MESSAGE)
        life.cluster.probes.hit("frame.parked")

    def enters(self) -> None:
        """With the present step the process becomes a member of an incarnation."""
        self.due = bool(self._streams)

    def check(self, life: ParticipantLife) -> None:
        """The step is over.

        Raises:
            Violation: I25.
        """
        if not self.due:
            return
        self.due = False
        incarnation = life.ghost.incarnation
        for key, (_, messages) in list(self._streams.items()):
            if key[0] > incarnation:
                continue
            del self._streams[key]
            stream = life.ghost.incoming.get(key[1])
            if key[0] < incarnation or stream is None or not _is_member(life, key[1], key[2]):
                continue
            if stream.delivered < messages:
                raise Violation(
                    "I25",
                    f"{stream}: {messages} messages had come early, {stream.delivered} are handed on at the start",
                )
            if messages:
                life.cluster.probes.hit("frame.unparked")
        self._bytes = sum(1 for _ in self._streams) and self._bytes


def _is_member(life: ParticipantLife, name: str, session: int) -> bool:
    """Another session of this participant may continue its streams from its log. It then sends everything again."""
    topology = life.machine.topology
    return topology is not None and any(each.id == name and each.session == session for each in topology.members)
