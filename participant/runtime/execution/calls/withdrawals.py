"""Passes offers round cycles of calls, and withdraws calls. `participant.agents.deadlocks.withdrawal` has the rules.

A turn takes part while it runs, and while it holds its agent between two attempts. So this works from the journal.
An offer that is lost or dropped does no harm, because the next probe finds the cycle again.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from participant.agents.calls.answers import signal, withdrawal_rejection
from participant.agents.deadlocks import withdrawal
from participant.agents.deadlocks.probes import Probe, Wait, format_cycle
from participant.agents.endings import half_done
from protocol import checks
from protocol.calls import PROBE_TYPE, WITHDRAWING
from protocol.control.alerts import DEADLOCKED, Alert
from protocol.epochs.journal import with_call_note
from protocol.limits import DEADLOCK_ALERT_NS

if TYPE_CHECKING:
    from collections.abc import Callable

    from participant.agents.hosting.host import AgentHost
    from participant.runtime.execution.calls.call_environment import CallClock
    from participant.runtime.execution.calls.call_writer import CallWriter
    from participant.runtime.execution.scheduling.cancelling import Canceller

log = logging.getLogger("cleancut.participant.turns")

_PROBES_MISSED_MAX: Final = 3
"""A cycle counts as ended if this many probes in a row have not found it."""


class _Sighting(NamedTuple):
    """A cycle that an agent's call was part of."""

    host: AgentHost
    call: Wait
    path: tuple[Wait, ...]
    until: int
    """When it must have been seen again."""


class Withdrawals:
    """Serves all turns of one participant.

    Args:
        clock: Dates the sightings of cycles.
        writer: Marks the calls that are being withdrawn.
        cancelling: Removes their requests.
        send: Sends a signal from an agent, if its target is reachable. Takes the target, the type and the body.
        reschedule: Runs an agent whose mailbox has changed.
    """

    def __init__(
        self,
        clock: CallClock,
        writer: CallWriter,
        cancelling: Canceller,
        send: Callable[[AgentHost, str, str, object], None],
        reschedule: Callable[[AgentHost], None],
    ) -> None:
        self._clock = clock
        self._writer = writer
        self._cancelling = cancelling
        self._send = send
        self._reschedule = reschedule
        self.in_cycle: dict[str, _Sighting] = {}
        """The agents that an offer has reached. Their turns stay awake, or the next offer would be dropped."""
        self._stuck: dict[str, _Sighting] = {}
        """The cycles that wait for a person, by the agent that reports each."""

    def cycle_found(self, host: AgentHost, probe: Probe) -> None:
        """Start an offer, at the agent whose probe has come back."""
        if withdrawal.open_entry(host, probe.path[0]) is not None:
            self._offer_to_caller(host, replace(probe, stops_left=withdrawal.LAPS * len(probe.path)))

    def receive(self, host: AgentHost, offer: Probe, *, was_suspended: bool) -> None:
        """Handle an offer from the agent that this one calls, or a withdrawal from one that calls this one."""
        call, waiting = withdrawal.calls_at(offer)
        if offer.withdraws:
            self._remove_request(host, call)
            return
        entry = withdrawal.open_entry(host, call)
        if entry is None:
            return
        self._forget_ended()
        sighting = self.in_cycle[host.id] = _Sighting(host, call, offer.path, self._expiry(host))
        if was_suspended or not half_done.knows_effects(host):
            return
        if withdrawal.takes_offer(host, offer):
            log.info("deadlock: %s withdraws its call: %s", host.id, format_cycle(offer.path))
            host.retries.passing = waiting.request
            request = signal(host.id, call.target, PROBE_TYPE, replace(offer, withdraws=True))
            self._writer.write(host, with_call_note(entry, sentence=WITHDRAWING), [request])
            return
        if offer.stops_left:
            self._offer_to_caller(host, offer)
        else:
            self._report(sighting)

    def _expiry(self, host: AgentHost) -> int:
        # A call with a short timeout is probed only when its attempt fails, and so once for each backoff.
        is_retried = bool(host.mailbox[0][0].attempts)
        lifetime = _PROBES_MISSED_MAX * self._clock.probe_pause_ns_max
        return self._clock.now() + (max(lifetime, DEADLOCK_ALERT_NS) if is_retried else lifetime)

    def _offer_to_caller(self, host: AgentHost, offer: Probe) -> None:
        offer = replace(offer, stops_left=offer.stops_left - 1)
        call, _ = withdrawal.calls_at(offer)
        has_started = self._cancelling.has_request_started(host, call.request)
        if has_started is not None:
            self._send(host, call.caller, PROBE_TYPE, replace(offer, has_started=has_started))

    def _remove_request(self, host: AgentHost, call: Wait) -> None:
        if self._cancelling.has_request_started(host, call.request) is False:
            self._cancelling.reject_unstarted(host, call.request, withdrawal_rejection(call.caller))
            self._reschedule(host)

    def give_way(self, host: AgentHost) -> None:
        """Run the waiting request, if a withdrawal has cleared its way."""
        if withdrawal.give_way(host):
            self._reschedule(host)

    def _report(self, sighting: _Sighting) -> None:
        requests = {call.request for call in sighting.path}
        # With short timeouts, each turn of a cycle finds it in turn.
        same = [agent for agent, known in self._stuck.items() if known.call.request in requests]
        for agent in same:
            del self._stuck[agent]
        if not same:
            cycle = format_cycle(sighting.path)
            advice = f"deadlock: no turn can withdraw its call, so all wait until one is cancelled: {cycle}"
            log.warning("%s", checks.ACTED_FIRST.describe(advice))
        self._stuck[sighting.host.id] = sighting

    def _forget_ended(self) -> None:
        now = self._clock.now()
        for sightings in (self.in_cycle, self._stuck):
            for agent, sighting in list(sightings.items()):
                if sighting.until < now or withdrawal.open_entry(sighting.host, sighting.call) is None:
                    del sightings[agent]

    def alerts(self) -> list[Alert]:
        """Return an alert for each cycle that waits for a person."""
        self._forget_ended()
        return [
            Alert(kind=DEADLOCKED, agent=agent, detail=format_cycle(sighting.path))
            for agent, sighting in self._stuck.items()
        ]
