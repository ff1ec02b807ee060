"""Leases the permits of all limits to the workers. No I/O. `protocol.control.permits` describes the messages.

While steps queue, each permit is granted here, so priority and fairness are exact over the whole cluster. While none
does, a worker gets *spare* permits in step with its use, and its next steps start without a round trip.

Rules:
    * A permit is free again only when its worker says so, or when that worker's session has ended *and* its lease has
      expired. A worker that is merely slow keeps its permits.
    * So a permit is never taken away, only *recalled*: the worker returns it unless the step has started.
    * A worker that has not acknowledged a grant in time gets no more, so a partitioned one cannot collect them all.
    * A new leader grants nothing until every session has reported its permits or has ended, and all earlier leases have
      expired. It skips this if no limit was ever defined.
    * A leader that may have been replaced sends nothing, because each message renews a lease.
"""

from __future__ import annotations

from collections import Counter
from heapq import heappop, heappush
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from coordinator.leader.limits.joint import JointSteps
from coordinator.leader.limits.meter import NEVER
from coordinator.leader.limits.pool import Pool
from coordinator.leader.limits.queue import PoolKey, Ticket
from coordinator.leader.limits.usage import UsageStore
from coordinator.ledger.commands import DefineLimitCommand
from protocol.control.messages import PermitReport, PermitsGranted
from protocol.limits import PERMIT_ACK_NS, PERMIT_EXPIRY_NS, PERMIT_LEASE_NS

if TYPE_CHECKING:
    from collections.abc import Iterable

    from coordinator.leader.context import LeaderContext
    from coordinator.ledger.records import LimitRecord
    from protocol.control.permits import LimitBacklog, LimitDefinition, PermitState

_UNSURE_NS: Final = 100_000_000
"""How soon a leader that may have been replaced checks again."""


class _Worker:
    """One session's permits, and what its next message will say."""

    def __init__(self, now: int) -> None:
        self.tickets: dict[int, Ticket] = {}
        self.definitions: dict[str, LimitDefinition] = {}
        self.nestings: set[tuple[str, str]] = set()
        """(Outer, inner) for each two limits whose steps it has nested."""
        self.heard_at = now
        self.sent_at: int | None = None
        """Of its last report, by its own clock. None until it has reported to this leader."""
        self.unacknowledged_since = NEVER
        self.granted: list[int] = []
        self.recalled: list[int] = []
        self.refused: dict[int, str] = {}
        self.resumed: list[str] = []


class Allocator:
    """The component of `Leader` that enforces limits. Each term has a new one.

    Args:
        context: State shared by the leader's components.
        now: The current instant.
        remote: Whether workers can outlive this coordinator, or be partitioned from it.
    """

    def __init__(self, context: LeaderContext, now: int, *, remote: bool) -> None:
        self._context = context
        self._expiry_ns = PERMIT_EXPIRY_NS if remote else 0
        self.pools: dict[PoolKey, Pool] = {}
        self.counts: dict[str, Counter[str]] = {}
        """Limit -> totals for metrics."""
        self.due = NEVER
        """When `reconcile` must run again, even without an event."""
        self._workers: dict[int, _Worker] = {}
        self._records: dict[str, LimitRecord] = {}
        """The ledger's records, as the pools have them."""
        self._wanted: dict[str, LimitDefinition] = {}
        """The definitions of the newest live sessions."""
        self._membership = -1
        self._ended: list[int] = []
        self._changed: dict[PoolKey, None] = {}
        self._timers: list[tuple[int, PoolKey]] = []
        self._spares: list[Ticket] = []
        """Requests for spare permits. They are granted at once or not at all."""
        self._unchecked: list[Ticket] = []
        """Waiting steps that `_refuse_impossible` has yet to check."""
        self._to_answer: dict[int, None] = {}
        self._remember_ns = 0
        self._inherited = frozenset(context.ledger.state.limits)
        """The limits for which an earlier leader may have granted permits."""
        self._old_leases_end = now + self._expiry_ns
        self._unreported: set[int] = set()
        self.recovering = bool(self._inherited)
        if self.recovering:
            self._unreported = {record.session for record in context.ledger.participants.all() if record.live}
        self._joint = JointSteps(self._pool, self.closed_by)
        self._usage = UsageStore(context)
        self._follow_ledger(now)
        for limit, tenants in context.ledger.state.limit_usage.items():
            for tenant in tenants:
                self._usage.load((limit, tenant), self._pool((limit, tenant), now), now)

    def backlogs(self) -> list[LimitBacklog]:
        """Return the turns that workers hold back, as of their last heartbeats."""
        return [backlog for lease in self._context.leases.all() for backlog in lease.backlogs]

    # --- events -------------------------------------------------------------------------------------------------------

    def registered(self, session: int) -> None:
        """Ask a session for its permits if recovery waits for it. One that uses no limit would not report by itself."""
        if session in self._unreported:
            self._context.send(session, PermitsGranted(term=self._context.term, session=session, sent_at=None))

    def reported(self, report: PermitReport, now: int) -> None:
        """Take a worker's report. `reconcile` answers it."""
        session = report.session
        worker = self._workers.get(session)
        if worker is None:
            worker = self._workers[session] = _Worker(now)
        if report.complete or not self._is_responsive(session, now):
            self._changed.update(dict.fromkeys(part.key for ticket in worker.tickets.values() for part in ticket.parts))
        is_first = worker.sent_at is None
        worker.heard_at = now
        worker.sent_at = report.sent_at
        worker.unacknowledged_since = NEVER
        self._to_answer[session] = None
        if report.definitions:
            worker.definitions.update((definition.name, definition) for definition in report.definitions)
            self._membership = -1
        for state in report.permits:
            if state.limit in worker.definitions:
                self._take(session, state, now, is_first=is_first)
        if report.complete:
            self._unreported.discard(session)
            listed = {state.id for state in report.permits}
            self._write_off([ticket for ticket in worker.tickets.values() if ticket.state.id not in listed], now)

    def _take(self, session: int, state: PermitState, now: int, *, is_first: bool) -> None:
        worker = self._workers[session]
        ticket = worker.tickets.get(state.id)
        if ticket is None:
            if state.phase == "waiting":
                self._enqueue(Ticket(session, state, now), now)
                return
            if state.phase == "returned" or not is_first:
                return  # it has ended here already
            # An earlier leader granted it.
            ticket = worker.tickets[state.id] = Ticket(session, state, now)
            for part in ticket.parts:
                self._pool(part.key, now).hold(part, now, paced=False)
        self._pool(ticket.key, now)
        if ticket.charges is None:
            if state.phase != "waiting":
                self._remove(ticket, now)
            return
        state.limit, state.key = ticket.key
        self._update(ticket, state, now, is_first=is_first)
        for part in ticket.parts[1:]:
            own = replace(state, limit=part.state.limit, key=part.state.key, tenant=part.state.tenant)
            self._update(part, own, now, is_first=is_first)
        ticket.recalled = False  # if a recall was lost with the connection, it is sent again
        if state.phase == "waiting" and not any(part.unsaved for part in ticket.parts):
            worker.granted.append(state.id)  # so is a grant
        if state.phase in {"finished", "returned"}:
            self._remove(ticket, now)

    def _update(self, ticket: Ticket, state: PermitState, now: int, *, is_first: bool) -> None:
        """Apply the report of a held permit to one of its limits."""
        pool = self._pool(ticket.key, now)
        pool.update(ticket, state)
        if state.phase in {"running", "finished"}:
            self._count(state.limit, "steps", int(not ticket.started and not is_first))
            pool.start(ticket, now - state.age_ns)
        if state.retry_after_ns:
            pool.retry_at = max(pool.retry_at, now - state.age_ns + state.retry_after_ns)
            self._count(state.limit, "retry_afters", int(not is_first))
        if state.phase in {"finished", "returned"}:
            self._count(state.limit, "tokens", 0 if is_first else pool.counted_tokens(state) or 0)

    def _enqueue(self, ticket: Ticket, now: int) -> None:
        state = ticket.state
        pool = self._pool(ticket.key, now)
        if state.spare:
            self._spares.append(ticket)
            return
        worker = self._workers[ticket.session]
        worker.tickets[state.id] = ticket
        if ticket.joint:
            self._joint.add(ticket, now)
        else:
            pool.queue.add(ticket)
        self._unchecked += ticket.parts

    def _remove(self, ticket: Ticket, now: int) -> None:
        del self._workers[ticket.session].tickets[ticket.state.id]
        if ticket.joint and ticket.charges is None:
            self._joint.remove(ticket, now)
            return
        for part in ticket.parts:
            self._pool(part.key, now).remove(part, now)

    def _write_off(self, tickets: Iterable[Ticket], now: int) -> None:
        """End permits whose outcome is unknown. They count towards the rates, since they may have started."""
        for ticket in tickets:
            if ticket.charges is not None:
                for part in ticket.parts:
                    self._pool(part.key, now).start(part, now)
            self._remove(ticket, now)

    def _pool(self, key: PoolKey, now: int) -> Pool:
        """Return a pool that is about to change."""
        self._changed[key] = None
        pool = self.pools.get(key)
        if pool is None:
            pool = self.pools[key] = Pool()
            self._configure(key, pool, now)
            if key[0] in self._inherited:
                pool.requests.assume_busy_until(self._old_leases_end)
                pool.tokens.assume_busy_until(self._old_leases_end)
        return pool

    def _configure(self, key: PoolKey, pool: Pool, now: int) -> None:
        record = self._records.get(key[0])
        if record is None:
            return
        pool.configure(record.quota_of(key[1]), now)
        pool.count_cached = record.definition.count_cached
        for meter in (pool.requests, pool.tokens):
            if not meter.is_durable:
                self._remember_ns = max(self._remember_ns, meter.window_ns)

    def _count(self, limit: str, total: str, amount: int) -> None:
        if limit not in self.counts:
            self.counts[limit] = Counter()
        self.counts[limit][total] += amount

    # --- reconciliation -----------------------------------------------------------------------------------------------

    def reconcile(self, now: int, *, is_sure: bool) -> None:
        """Grant what can be granted, and answer reports. `is_sure` says that no other coordinator can be leading."""
        self.due = NEVER
        if not is_sure:
            self.due = now + _UNSURE_NS
            return
        self._follow_sessions(now)
        self._follow_ledger(now)
        if self.recovering and self._has_recovered(now):
            self.recovering = False
            self._changed.update(dict.fromkeys(self.pools))
        self._refuse_impossible(now)
        while self._timers and self._timers[0][0] <= now:
            at, key = heappop(self._timers)
            if key in self.pools and self.pools[key].due == at:
                self.pools[key].due = NEVER
                self._changed[key] = None
        self._grant_spares(now)
        while self._changed:  # a step with several limits changes other pools too
            for key in list(self._changed):
                self._serve(key, now)
                del self._changed[key]
        for ticket in self._usage.save(self.pools, now):
            ticket.unsaved = False
            self._send_grant(ticket.parts[0], now)
        if self._timers:
            self.due = min(self.due, self._timers[0][0])
        self._answer()

    def _has_recovered(self, now: int) -> bool:
        if now < self._old_leases_end:
            self.due = min(self.due, self._old_leases_end)
            return False
        return not self._unreported

    def _follow_sessions(self, now: int) -> None:
        """Free the permits of ended sessions, and let the newest session define each limit."""
        membership = self._context.ledger.state.membership
        if self._membership != membership:
            self._membership = membership
            self._unreported = set(filter(self._is_live, self._unreported))
            self._ended = [session for session in self._workers if not self._is_live(session)]
            before = self._wanted
            self._wanted = {}
            for session in sorted(filter(self._is_live, self._workers)):
                self._wanted.update(self._workers[session].definitions)
            if before != self._wanted:
                self._changed.update(dict.fromkeys(self.pools))
        for session in list(self._ended):
            worker = self._workers[session]
            expires_at = worker.heard_at + self._expiry_ns
            if now < expires_at:
                self.due = min(self.due, expires_at)
                continue
            self._write_off(list(worker.tickets.values()), now)
            self._ended.remove(session)
            del self._workers[session]

    def _is_live(self, session: int) -> bool:
        record = self._context.ledger.participants.by_session(session)
        return record is not None and record.live

    def _follow_ledger(self, now: int) -> None:
        """Apply changed records to their pools, and propose the definitions that the ledger lacks."""
        records = self._context.ledger.state.limits
        if records != self._records:
            changed = {name for name, record in records.items() if record != self._records.get(name)}
            for name in sorted(changed & self._records.keys()):
                if records[name].resumes != self._records[name].resumes:
                    self._end_retry_after(name)
            self._records = dict(records)
            for key, pool in self.pools.items():
                if key[0] in changed:
                    self._changed[key] = None
                    self._configure(key, pool, now)
                    self._recall(pool.unstarted)
            for worker in self._workers.values():
                waiting = (ticket for ticket in worker.tickets.values() if ticket.charges is None)
                self._unchecked += (part for ticket in waiting for part in ticket.parts if part.state.limit in changed)
        proposals = self._context.proposals
        for name, definition in self._wanted.items():
            if not self._is_defined(name) and not proposals.busy("limit", name) and not proposals.full:
                self._context.propose(("limit", name), DefineLimitCommand(definition=definition))

    def _end_retry_after(self, limit: str) -> None:
        for key, pool in self.pools.items():
            if key[0] == limit:
                pool.retry_at = 0
        # The workers would otherwise report the pause to the next leader.
        for session, worker in self._workers.items():
            worker.resumed.append(limit)
            self._to_answer[session] = None

    def _is_defined(self, limit: str) -> bool:
        """Whether the ledger has the limit as the code defines it. Only then would the next leader know to recover."""
        record = self._records.get(limit)
        return record is not None and record.definition == self._wanted.get(limit, record.definition)

    def closed_by(self, limit: str) -> str:
        """Return what keeps a limit from granting anything, or "" if nothing does."""
        if limit in self._records and self._records[limit].paused:
            return "paused"
        return "recovery" if self.recovering or not self._is_defined(limit) else ""

    def _is_responsive(self, session: int, now: int) -> bool:
        lease = self._context.leases.lease(session)
        if lease is None or lease.connection is None:
            return False
        return now < self._workers[session].unacknowledged_since + PERMIT_ACK_NS

    def _refuse_impossible(self, now: int) -> None:
        """Fail the new requests that might otherwise wait forever."""
        tickets = self._unchecked
        self._unchecked = []
        for ticket in tickets:
            worker = self._workers.get(ticket.session)
            if worker is None or ticket.state.id not in worker.tickets:
                continue
            if not self._is_defined(ticket.state.limit):
                self._unchecked.append(ticket)
            elif reason := self._why_impossible(worker, ticket, now):
                self._remove(ticket.parts[0], now)
                worker.refused[ticket.state.id] = reason
                self._to_answer[ticket.session] = None

    def _why_impossible(self, worker: _Worker, ticket: Ticket, now: int) -> str:
        state = ticket.state
        pool = self._pool(ticket.key, now)
        if not pool.can_ever_fit(state):
            return (
                f"it needs about {state.tokens} tokens, and limit {state.limit} allows only {pool.quota.tokens}. "
                "Send less, or raise the limit"
            )
        if not pool.quota.concurrency or pool.shares_slot(ticket):
            return ""
        for outer in state.holding:
            if (outer, state.limit) not in worker.nestings and outer in self._nested_in(state.limit):
                return (
                    f"it needs limit {state.limit} inside a step that holds limit {outer}, while other steps nest "
                    "these the other way round, so they could deadlock. Nest limits in one order"
                )
            worker.nestings.add((outer, state.limit))
        return ""

    def _nested_in(self, limit: str) -> set[str]:
        """Return the limits that a holder of this one may wait for, directly or not."""
        nestings = {pair for worker in self._workers.values() for pair in worker.nestings}
        reached = {limit}
        while more := {inner for outer, inner in nestings if outer in reached} - reached:
            reached |= more
        return reached

    def _grant_spares(self, now: int) -> None:
        for ticket in self._spares:
            state = ticket.state
            worker = self._workers.get(ticket.session)
            if worker is None or state.id in worker.tickets:
                continue
            pool = self._pool(ticket.key, now)
            if not self.closed_by(state.limit) and pool.can_spare(state, now):
                pool.hold(ticket, now)
                worker.tickets[state.id] = ticket
                worker.granted.append(state.id)
            else:
                worker.recalled.append(state.id)
        self._spares.clear()

    def _serve(self, key: PoolKey, now: int) -> None:
        """Grant and recall the permits of one pool, and set its timer."""
        pool = self._pool(key, now)
        self._usage.changed(key, pool)
        if pool.kept_until <= now:
            pool.free_kept_slot()
        if pool.is_idle(now):
            # The pool of a whole limit stays, with what it has learned about tokens.
            if key[1]:
                del self.pools[key]
            return
        due = NEVER
        while pool.queue and not self.closed_by(key[0]):
            ticket = pool.grant_next(now, lambda session: self._is_responsive(session, now), self._joint.take_turn)
            if isinstance(ticket, Ticket):
                self._granted(ticket.parts[0], now)
                self._count(key[0], "waited_ns", now - ticket.since)
            elif ticket > now:
                due = ticket
                break
        due = min(due, pool.kept_until)

        if pool.retry_at > now or self.closed_by(key[0]) == "paused":
            self._recall(pool.unstarted)
        for spare in [ticket for ticket in pool.unstarted if ticket.state.spare]:
            if pool.queue or now >= spare.since + PERMIT_LEASE_NS:
                self._recall([spare])
            else:
                due = min(due, spare.since + PERMIT_LEASE_NS)
        if key[1] and not pool.queue and not pool.held:
            due = max(pool.retry_at, now + pool.window_ns)  # to drop it
        if due < pool.due:
            pool.due = due
            heappush(self._timers, (due, key))

    def _granted(self, step: Ticket, now: int) -> None:
        if step.joint:
            self._joint.remove(step, now)
        for part in step.parts:
            if self.pools[part.key].is_durable:
                self._usage.withhold(part)
        self._send_grant(step, now)

    def _send_grant(self, step: Ticket, now: int) -> None:
        """Tell a worker of its permit, unless that has ended or the ledger has yet to count it."""
        worker = self._workers.get(step.session)
        if worker is None or step.state.id not in worker.tickets or any(part.unsaved for part in step.parts):
            return
        worker.granted.append(step.state.id)
        worker.unacknowledged_since = min(worker.unacknowledged_since, now)
        self._to_answer[step.session] = None

    def _recall(self, tickets: Iterable[Ticket]) -> None:
        for part in tickets:
            ticket = part.parts[0]
            if not ticket.recalled:
                ticket.recalled = True
                self._workers[ticket.session].recalled.append(ticket.state.id)
                self._to_answer[ticket.session] = None

    def _answer(self) -> None:
        for session in self._to_answer:
            worker = self._workers.get(session)
            if worker is None:
                continue
            answer = PermitsGranted(
                term=self._context.term,
                session=session,
                sent_at=worker.sent_at,
                granted=tuple(worker.granted),
                recalled=tuple(worker.recalled),
                refused=worker.refused,
                remember_ns=self._remember_ns,
                resumed=tuple(worker.resumed),
            )
            self._context.send(session, answer)
            worker.granted = []
            worker.recalled = []
            worker.refused = {}
            worker.resumed = []
        self._to_answer.clear()
