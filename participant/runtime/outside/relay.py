"""Notes how far the input of a participant without agents has reached the agents' hosts.

Nobody is rolled back when such a participant dies. So its next process sends again whatever may not have arrived
(`InputLog.restore`). Each of its inputs has an id as if it came with a token, and a host drops those that it has had.
Hosts remember only their newest ids, so the notes keep what is sent again to the last moments before the crash.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from participant.logs.inputs import Passed
from protocol.envelope import OUTSIDE
from protocol.ids import Instant
from protocol.limits import RELAY_NOTE_NS, RELAY_WAITING_NOTE_NS

if TYPE_CHECKING:
    from participant.runtime.base.clock import Cancellable
    from participant.runtime.outside.input_log import InputLog
    from participant.runtime.shared.core import Core
    from protocol.channels.fifo import SendingEnd
    from protocol.snapshot.topology import Topology


class _Sample(NamedTuple):
    """What can be noted once each channel has acknowledged so many items."""

    passed: Passed
    topology: Topology | None
    sent: list[tuple[SendingEnd, int]]

    @property
    def arrived(self) -> bool:
        return all(end.sent - end.unacknowledged >= number for end, number in self.sent)


class Relay:
    """The notes of one participant."""

    def __init__(self, core: Core, log: InputLog) -> None:
        self._core = core
        self._log = log
        self._timer: Cancellable | None = None
        self._sample: _Sample | None = None

    def look_soon(self, after_ns: int = RELAY_NOTE_NS) -> None:
        """Input has entered."""
        if self._timer is None:
            clock = self._core.clock
            self._timer = clock.call_at(Instant(clock.now() + after_ns), self._look)

    def _look(self) -> None:
        self._timer = None
        if self._core.lifetime.ended.is_set():
            return
        self._note()
        if self._log.passed != Passed(self._log.position):
            self.look_soon(RELAY_WAITING_NOTE_NS if self._core.machine.unrouted_bytes else RELAY_NOTE_NS)

    def close(self) -> None:
        """Make the last note."""
        if self._timer is not None:
            self._timer.cancel()
        self._note()

    def _note(self) -> None:
        if not self._log.takes_input:
            return
        machine = self._core.machine
        waiting = tuple(message.id for message, _ in machine.router.unrouted if message.source == OUTSIDE)
        peers = machine.router.peers()
        sent = [(peer.sending, peer.sending.sent + len(peer.waiting)) for peer in peers if peer.sending]
        now, earlier = _Sample(Passed(self._log.position, waiting), machine.topology, sent), self._sample
        # Under load something is always on its way. Then an earlier sample is noted.
        if now.arrived:
            self._log.note_passed(now.passed)
        elif earlier is not None and earlier.topology is now.topology:
            if not earlier.arrived:
                return
            self._log.note_passed(earlier.passed)
        self._sample = now
