"""Evicts database-mode workers that cannot commit or cannot be reached. Heartbeats prove neither ability.

Rules:
    * A worker gets a session only after its address has answered a request of the leader. The request is repeated
      a few times per silence timeout.
    * A worker is evicted after a whole silence timeout in which it did not answer, or reported that it cannot commit.
    * The leader cannot test its own worker's address from outside. That one is unreachable if all workers that dial
      it say so.
    * A shared problem evicts nobody: the leader must be able to commit, and a fit worker must remain. If several
      workers are asked and none answers, the fault is more likely the leader's.

An evicted worker is lost like any other. It then rejoins, which ends its leadership and repeats the first check.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from coordinator.leader.events import Probe, Probed
from coordinator.leader.leases import Lease
from coordinator.leader.probing import has_port
from protocol.channels.addresses import without_key
from protocol.control.alerts import DATABASE_UNAVAILABLE, UNREACHABLE_PEER, Alerts
from protocol.limits import HEARTBEAT_NS, NEIGHBOURS, SEAT_NS, SUSPECT_NS

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from coordinator.leader.context import LeaderContext
    from protocol.control.messages import Register
    from protocol.ids import Instant

_REQUESTS_PER_TIMEOUT: Final = 3
_APPLICANT: Final = 0
"""Stands for the session in the probe of a worker that has none yet."""


class _Worker(msgspec.Struct):
    """The evidence about one live session."""

    lease: Lease
    address: str
    asked_at: int
    is_asked: bool = False
    unreachable_since: int | None = None
    cannot_commit_since: int | None = None
    silent_peers: frozenset[str] = frozenset()

    @property
    def is_fit(self) -> bool:
        is_connected = self.lease.connection is not None
        return is_connected and self.unreachable_since is None and self.cannot_commit_since is None


class Fitness:
    """Part of `Leader`.

    Args:
        context: State shared by the leader's components.
        can_commit: Whether this leader has committed just before an instant. None: it is no worker, so no rule applies.
    """

    def __init__(self, context: LeaderContext, can_commit: Callable[[int], bool] | None) -> None:
        self._context = context
        self._can_commit = can_commit
        self.clear()

    def clear(self) -> None:
        """Forget all evidence, at the start of a term."""
        self._workers: dict[int, _Worker] = {}
        self._asking: set[str] = set()
        """Addresses of applicants whose probe is in progress."""
        self._answers: dict[str, tuple[bool, int]] = {}
        """Address of an applicant -> whether it has answered, and when its probe ended."""
        self._contacted_until = 0
        self._checked_at = 0
        self._shared_problem_at = 0

    # --- joining ------------------------------------------------------------------------------------------------------

    def refusal_reason(self, message: Register, now: Instant) -> str | None:
        """Return why this worker may not join, "" if it may, or None while its probe is pending."""
        if self._can_commit is None or message.stands_in or self._is_own(message.participant):
            return ""
        self._contacted_until = now + 3 * SEAT_NS
        if message.session or not has_port(message.address):
            return ""
        address = without_key(message.address)
        for worker in self._workers.values():
            name = worker.lease.participant
            if worker.address == address and name != message.participant and worker.lease.connection is not None:
                return f"{address} is the address of {name}, so nobody can reach {message.participant} there"
        if address in self._answers:
            has_answered, _ = self._answers.pop(address)
            return "" if has_answered else f"the leader cannot reach {message.participant} at {address}"
        if address not in self._asking:
            self._asking.add(address)
            self._context.out.append(Probe(session=_APPLICANT, address=address, request=True))
        return None

    def was_contacted(self, now: Instant) -> bool:
        """Whether another worker has asked for a session lately, which shows that this leader can be reached."""
        return now < self._contacted_until

    def attached(self, session: int, message: Register, now: Instant) -> None:
        """Start watching a worker that has registered."""
        lease = self._context.leases.lease(session)
        if self._can_commit is not None and lease is not None and not message.stands_in:
            self._workers.setdefault(session, _Worker(lease, without_key(message.address), asked_at=now))

    # --- evidence -----------------------------------------------------------------------------------------------------

    def answered(self, event: Probed, now: Instant) -> None:
        """A request to a worker's address has ended."""
        has_answered = event.found == "listens"
        if event.session == _APPLICANT:
            self._asking.discard(event.address)
            self._answers[event.address] = (has_answered, now)
        elif (worker := self._workers.get(event.session)) is not None:
            worker.is_asked = False
            if has_answered:
                worker.unreachable_since = None
            elif worker.unreachable_since is None:
                worker.unreachable_since = worker.asked_at

    def reported(self, session: int, alerts: Alerts, now: Instant) -> None:
        """A heartbeat has arrived."""
        worker = self._workers.get(session)
        if worker is None:
            return
        worker.silent_peers = frozenset(alert.peer for alert in alerts.listed if alert.kind == UNREACHABLE_PEER)
        if DATABASE_UNAVAILABLE not in alerts.totals:
            worker.cannot_commit_since = None
        elif worker.cannot_commit_since is None:
            worker.cannot_commit_since = now

    def busy(self, session: int, now: Instant) -> None:
        """Discard the evidence against a worker whose event loop is blocked, since it cannot respond."""
        worker = self._workers.get(session)
        if worker is not None:
            worker.unreachable_since = None
            worker.cannot_commit_since = None
            worker.asked_at = now

    # --- verdicts -----------------------------------------------------------------------------------------------------

    def check(self, now: Instant) -> Iterator[tuple[Lease, str]]:
        """Send the requests that are due, and yield the workers to evict, each with the cause."""
        if self._can_commit is None or now < self._checked_at + HEARTBEAT_NS:
            return
        self._checked_at = now
        leases = self._context.leases
        self._workers = {session: worker for session, worker in self._workers.items() if leases.lease(session)}
        self._answers = {address: answer for address, answer in self._answers.items() if now - answer[1] < SUSPECT_NS}
        for worker in self._workers.values():
            self._watch(worker, now)
        if self._is_shared_problem(now):
            self._shared_problem_at = now
        for worker in self._workers.values():
            lease = worker.lease
            cause = self._cause(worker, now)
            if not cause:
                lease.evict_at = None
            elif lease.evict_at is None:
                # A renewed effect lease promises the worker its session for this long.
                lease.evict_at = now + SUSPECT_NS
            elif now >= lease.evict_at:
                yield lease, cause

    def _watch(self, worker: _Worker, now: Instant) -> None:
        if not has_port(worker.address):
            return
        if self._is_own(worker.lease.participant):
            self._watch_own(worker, now)
            return
        pause_ns = self._context.leases.lease_ns // _REQUESTS_PER_TIMEOUT
        is_due = worker.unreachable_since is not None or now >= worker.asked_at + pause_ns
        if is_due and not worker.is_asked:
            worker.is_asked = True
            worker.asked_at = now
            self._context.out.append(Probe(session=worker.lease.session, address=worker.address, request=True))

    def _watch_own(self, own: _Worker, now: Instant) -> None:
        name = own.lease.participant
        # Of two workers, the one whose id sorts first dials. Only neighbours do so without traffic.
        earlier = [worker for worker in self._workers.values() if worker.lease.participant < name]
        earlier.sort(key=lambda worker: worker.lease.participant)
        dialers = [worker for worker in earlier[-NEIGHBOURS:] if worker.is_fit]
        if not dialers or any(name not in worker.silent_peers for worker in dialers):
            own.unreachable_since = None
        elif own.unreachable_since is None:
            own.unreachable_since = now

    def _is_shared_problem(self, now: Instant) -> bool:
        assert self._can_commit is not None, "only workers are checked"
        if not self._can_commit(now) or not self._context.leases.was_awake(now):
            return True
        others = [worker for worker in self._workers.values() if not self._is_own(worker.lease.participant)]
        if len(others) > 1 and all(worker.unreachable_since is not None for worker in others):
            return True
        return not any(worker.is_fit for worker in self._workers.values())

    def _cause(self, worker: _Worker, now: Instant) -> str:
        if self._context.ledger.policy.recovery == "off":
            return ""  # its agents would be lost, not moved
        timeout_ns = self._context.leases.lease_ns
        if now - self._shared_problem_at <= timeout_ns:
            return ""
        if worker.cannot_commit_since is not None and now - worker.cannot_commit_since > timeout_ns:
            return f"could not commit to the database for {timeout_ns / 1e9:g} s, while other workers could"
        if worker.unreachable_since is not None and now - worker.unreachable_since > timeout_ns:
            return f"could not be reached at {worker.address} for {timeout_ns / 1e9:g} s"
        return ""

    def _is_own(self, participant: str) -> bool:
        return participant == self._context.ledger.state.leader
