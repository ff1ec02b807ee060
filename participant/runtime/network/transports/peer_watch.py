"""Detects unreachable peers, and reports them in the log and as alerts.

A partition between two participants is otherwise invisible: both may reach the coordinators while their messages just
wait. A peer that has exited or whose event loop is blocked is silent too; the leader knows and suppresses those alerts.

A peer may also be silent only because our request for a callback cannot reach it, for example behind NAT. Such requests
are repeated through the leader. If one of two silent peers is drained, either may connect, so that its agents can go.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final, Protocol, runtime_checkable

from participant.runtime.base.part import Part
from protocol.channels.addresses import without_key
from protocol.control.alerts import UNREACHABLE_PEER, Alert
from protocol.limits import ALERTS_LISTED_MAX, PEER_CHECK_NS, PEER_SILENT_CHECKS
from protocol.ports import ConnectsOnFirstUse, DialsPeers

if TYPE_CHECKING:
    from collections.abc import Callable

    from participant.machine.events import EnterTopology
    from participant.runtime.base.clock import Cancellable, Clock
    from protocol.members import Member

log = logging.getLogger("cleancut.participant")

_CALLBACK_POLLS: Final = 4
"""Polls between two relayed requests to one peer. This bounds the load on a blocked peer that many wait for."""


@runtime_checkable
class Watched(Protocol):
    """A transport over a network."""

    @property
    def address(self) -> str:
        """Where peers reach this end."""
        ...

    def silent_peers(self) -> dict[str, str]:
        """Map each peer that has sent nothing since the last call, not even a ping, to the likely cause."""
        ...


class PeerWatch(Part):
    """Polls for silent peers. Counts polls instead of time, so a blocked local event loop is not blamed on a peer.

    Args:
        participant: This participant.
        wire: Its transport.
        clock: The driver's clock.
        changed: Sends a heartbeat at once.
        ask_callbacks: Asks the peers with these sessions, through the leader, to dial this participant.
    """

    def __init__(
        self,
        participant: str,
        wire: Watched,
        clock: Clock,
        changed: Callable[[], None],
        ask_callbacks: Callable[[tuple[int, ...]], None] = lambda _: None,
    ) -> None:
        self._participant = participant
        self._wire = wire
        self._clock = clock
        self._changed = changed
        self._ask_callbacks = ask_callbacks
        self._peers: dict[str, Member] = {}
        self._silent_polls: dict[str, int] = {}
        """Number of consecutive polls in which each peer was silent."""
        self._alerts: dict[str, Alert] = {}
        self._drained: set[str] = set()
        self._timer: Cancellable | None = None

    def entered(self, effect: EnterTopology) -> None:
        """Watch the peers of this topology. The silence of an earlier session does not count."""
        before = self._peers
        self._peers = {member.id: member for member in effect.topology.members if member.id in effect.peers}
        self._drained = {member.id for member in effect.topology.members if member.cordoned}
        same = {
            peer for peer, member in self._peers.items() if peer in before and before[peer].session == member.session
        }
        self._silent_polls = {peer: count for peer, count in self._silent_polls.items() if peer in same}
        self._alerts = {peer: alert for peer, alert in self._alerts.items() if peer in same}
        self._schedule_poll()

    def alerts(self) -> list[Alert]:
        """Return one alert per unreachable peer."""
        return list(self._alerts.values())

    def stop(self) -> None:
        """Stop polling."""
        self._peers = {}
        if self._timer is not None:
            self._timer.cancel()

    def _schedule_poll(self) -> None:
        if self._peers and self._timer is None:
            self._timer = self._clock.call_at(self._clock.now() + PEER_CHECK_NS, self._poll)

    def _poll(self) -> None:
        self._timer = None
        self._schedule_poll()
        silent = self._wire.silent_peers()
        before = self._alerts
        self._silent_polls = {peer: self._silent_polls.get(peer, 0) + 1 for peer in silent if peer in self._peers}
        self._relay_callback_requests()
        gone = [peer for peer, count in self._silent_polls.items() if count >= PEER_SILENT_CHECKS]
        self._alerts = {peer: self._alert(self._peers[peer], silent[peer]) for peer in gone}
        if isinstance(self._wire, DialsPeers):
            is_drained = self._participant in self._drained
            self._wire.dial_both_ways(frozenset(peer for peer in gone if is_drained or peer in self._drained))
        for peer in [peer for peer in gone if peer not in before][:ALERTS_LISTED_MAX]:
            log.warning("%s; messages between them wait", self._alerts[peer].detail)
        for peer in [peer for peer in before if peer not in self._alerts][:ALERTS_LISTED_MAX]:
            log.info("%s can reach %s again", self._participant, peer)
        if self._alerts.keys() != before.keys():
            self._changed()

    def _relay_callback_requests(self) -> None:
        due = {peer for peer, count in self._silent_polls.items() if count % _CALLBACK_POLLS == 1}
        if due and isinstance(self._wire, ConnectsOnFirstUse):
            sessions = tuple(self._peers[peer].session for peer in self._wire.awaited_callbacks() if peer in due)
            if sessions:
                self._ask_callbacks(sessions)

    def _alert(self, peer: Member, why: str) -> Alert:
        me = _named(self._participant, self._wire.address)
        other = _named(peer.id, peer.address)
        return Alert(
            kind=UNREACHABLE_PEER,
            peer=peer.id,
            peer_session=peer.session,
            detail=f"{me} hears nothing from {other}: {why}",
        )


def _named(participant: str, address: str) -> str:
    """Behind a broker, participants have no addresses of their own."""
    return f"{participant} at {without_key(address)}" if "://" in address else participant
