"""Slows down fast senders: measures receivers' loads, exchanges them with peers, and pauses the senders' flows.

`participant.agents.admission.pacing` has the rules. Load reports are soft state: they travel outside the channels, are
repeated while the overload lasts, and expire. This module is loaded only when a load first exceeds the threshold.
"""

from __future__ import annotations

from heapq import nlargest
from operator import itemgetter
from typing import TYPE_CHECKING, Final

import msgspec

from participant.agents.admission import pacing
from protocol.channels.frames import KIND_LOAD, FrameHeader
from protocol.limits import PACING_BYTES

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from participant.agents.admission.fair_queue import Flow
    from participant.machine.events import Delivery
    from participant.runtime.base.clock import Cancellable
    from participant.runtime.execution.scheduling.scheduler import TurnScheduler
    from participant.runtime.network.transports.peer_link import PeerLink
    from participant.runtime.shared.core import Core
    from protocol.envelope import Envelope

_REPORT_NS: Final = 1_000_000_000
_EXPIRY_NS: Final = 5 * _REPORT_NS
_PAUSE_NS_MIN: Final = 20_000_000
"""Shorter pauses accumulate until they are worth a timer."""
_REPORTED_MAX: Final = 64
_MEASUREMENTS: Final = 16
"""Loads are measured again when the total has changed by the threshold divided by this."""

_decode_loads: Final = msgspec.msgpack.Decoder(dict[str, int]).decode


class Pacer:
    """Paces the agents of one participant. Loads are keyed by agent id, or by kind for all agents of a kind."""

    def __init__(
        self,
        core: Core,
        scheduler: TurnScheduler,
        peers: PeerLink,
        guarded: Callable[[Callable[[], None]], Callable[[], None]],
    ) -> None:
        self._core = core
        self._scheduler = scheduler
        self._flows = scheduler.admission.flows
        self._peers = peers
        self._guarded = guarded
        self._local: dict[str, int] = {}
        self._measured = 0
        """The total bytes here at the last measurement."""
        self._remote: dict[str, tuple[int, dict[str, int]]] = {}
        """Peer -> when its report expires, and its loads."""
        self._until: dict[Flow, int] = {}
        self._timer: Cancellable | None = None

    def check(self) -> None:
        """Called while this participant holds more bytes than the threshold."""
        if self._measure():
            self._report()
        self._start()

    def report_received(self, header: FrameHeader, body: bytes) -> None:
        """Take a peer's load report."""
        machine = self._core.machine
        member = None if machine.topology is None else machine.topology.member(header.source)
        if member is None or (header.source_session, header.incarnation) != (member.session, machine.incarnation):
            return
        try:
            self._remote[header.source] = self._core.clock.now() + _EXPIRY_NS, _decode_loads(body)
        except msgspec.MsgspecError, UnicodeDecodeError:
            return
        self._start()

    def overloaded_elsewhere(self) -> set[str]:
        """Return the kinds and agents for which peers report a load."""
        return {name for _, loads in self._remote.values() for name in loads}

    def _start(self) -> None:
        if self._timer is None:
            self._scheduler.executor.pace = self._charge
            self._timer = self._core.clock.call_at(self._core.clock.now() + _REPORT_NS, self._guarded(self._review))

    def _review(self) -> None:
        self._timer = None
        self._scheduler.executor.pace = None
        if self._core.lifetime.closed:
            return
        now = self._core.clock.now()
        self._remote = {peer: report for peer, report in self._remote.items() if report[0] > now}
        self._until = {flow: until for flow, until in self._until.items() if until > now}
        if self._measure() or self._local:
            self._report()
        if self._local or self._remote:
            self._start()

    def _measure(self) -> bool:
        """Update the local loads if the total has changed enough. Return whether they differ."""
        roster = self._core.roster
        threshold = PACING_BYTES
        total = self._scheduler.queue.mailbox_bytes + roster.backlog.size
        if abs(total - self._measured) * _MEASUREMENTS < threshold and total > threshold:
            return False
        self._measured = total
        loads = roster.backlog.bytes_by_kind.copy()
        if total > threshold:
            for host in roster.hosts:
                size = sum(map(len, map(itemgetter(1), host.unhandled())))
                # One stuck agent must not slow the senders to the rest of its kind.
                loads[host.id if size > threshold else host.id.partition("/")[0]] += size
        before = self._local
        largest = nlargest(_REPORTED_MAX, loads.items(), key=itemgetter(1))
        self._local = {name: size for name, size in largest if size > threshold}
        self._flows.overloaded = self._local
        return self._local != before

    def _report(self) -> None:
        machine = self._core.machine
        body = msgspec.msgpack.encode(self._local)
        for peer in machine.router.peers():
            member = None if machine.topology is None else machine.topology.member(peer.id)
            if member is not None and peer.connected and peer.receiving is not None:
                self._peers.send_streamed(machine.incarnation, machine.session, member, body, KIND_LOAD)

    def _load_of(self, agent: str) -> int:
        router = self._core.machine.router
        peer = router.peer_of(agent)
        if peer is not None:
            loads = self._remote[peer.id][1] if peer.id in self._remote else {}
            in_transit = peer.outgoing_bytes
        else:
            loads = self._local
            in_transit = router.backlogs[agent].size if agent in router.backlogs else 0
        return in_transit + (loads.get(agent) or loads.get(agent.partition("/")[0], 0))

    def _charge(self, handled: Envelope, sends: Iterable[Delivery]) -> None:
        """Pause the flow of a committed turn according to what it has sent."""
        if handled.is_call:
            return  # somebody is waiting for each of these turns
        own = self._load_of(handled.target)
        pause = sum(pacing.pause_ns(len(data), self._load_of(message.target), own) for message, data in sends)
        if not pause:
            return
        flow = self._flows.of(handled)
        now = self._core.clock.now()
        self._until[flow] = pacing.paused_until(self._until.get(flow, 0), pause, now)
        if self._until[flow] - now >= _PAUSE_NS_MIN and flow not in self._flows.paced:
            self._flows.paced[flow] = None
            self._core.clock.call_at(self._until[flow], self._guarded(lambda: self._resume(flow)))

    def _resume(self, flow: Flow) -> None:
        del self._flows.paced[flow]
        self._flows.on_open(flow)
        self._core.wake()
