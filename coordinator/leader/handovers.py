"""Lets members shut down gracefully, and finds new hosts for their agents (see `coordinator.ledger.handovers`).

A departing member leaves a *part* (`SuspendedPart`): its suspended agents, shards and messages, as saved in an epoch.

Named agents go immediately to a member that declares them, or back to the participant that had adopted them. After
`takeover_after` they go to the least loaded member that takes their kind. Agents from a recovery worker (`stands_in`)
have already waited. Shards (groups of on-demand agents) go immediately to members that host their kind and have less
than their even share. Shards tied to their former host (`SuspendedPart.bound`) wait like named agents.

The member loads the agents first, and only then does the ledger place them. Incompatible code therefore loses
nothing: the agents stay suspended, and the status shows why.

A drained member whose shards have gone is asked to leave and join again, if other hosts can run its named agents. They
get them without a wait. It is asked once per drain command, since agents that nobody can load return to it.

A member *declines* shards that contain an agent it cannot decode. They are then offered to the other hosts. When all
have been tried, the shards are offered again as a last resort, so that only that agent waits.

`UndeclaredAgents` finds agents that have messages waiting, of a kind that participants take but none declares. A taker
creates them, and they are placed by name, as if taken over from a participant that never started. If it does start,
it runs without them. Shards would not allow that, which is why ``takes=`` does not imply ``hosts=``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from coordinator.leader.ages import epoch_started
from coordinator.leader.rebalancing import Rebalancing
from coordinator.ledger.balancing import movable_agents
from coordinator.ledger.commands import (
    BeginCommand,
    ReleaseNote,
    ResumeCommand,
    SuspendCommand,
    agents_that_fit,
    command_bytes,
    sentence,
)
from coordinator.ledger.handovers import share_of, undeclared
from coordinator.ledger.records import MEMBER
from protocol.control.alerts import MISSING_AGENT, Alerts
from protocol.control.messages import HandOver, Release, Resume, ResumeReady, Suspend
from protocol.epochs.suspension import SuspendedPart
from protocol.ids import AGENT_PATTERN, Instant
from protocol.limits import ALERTS_LISTED_MAX, COMMAND_BYTES_MAX, MOVED_WAIT_NS, RESUME_RETRY_NS, UNDECLARED_NS
from protocol.shards import NO_SHARDS, EvenShares, Shards

if TYPE_CHECKING:
    from collections.abc import Iterator

    from coordinator.leader.context import LeaderContext
    from coordinator.leader.leases import Lease
    from coordinator.ledger import ParticipantRecord

_ORDINARY_MOVE_NS: Final = 15_000_000_000
"""Agents that are suspended for longer raise an alert, even if a host is there."""


class _Attempt(msgspec.Struct):
    """A pending `Resume` command to one member."""

    order: Resume
    adopt: bool
    loaded: bool = False


class Handovers:
    """Handovers of one leader. Part of `Leader`; active only while it leads."""

    def __init__(self, context: LeaderContext) -> None:
        self._context = context
        self._tickets = 0
        self.begin()

    def begin(self) -> None:
        """Reset for a new term, once this leader's `LeadCommand` is applied."""
        self._suspend_requests: dict[int, Suspend] = {}
        """By session: requests to leave that are not proposed yet."""
        self._rebalancing = Rebalancing(self._context)
        self._epoch_by: Instant | None = None
        """If agents have moved since the last epoch started: the latest time to ask for the next one."""
        self._undeclared = UndeclaredAgents(self._context)
        self._attempts: dict[int, _Attempt] = {}
        """By the member's session. A member has one at a time, and so has a part, unless it `_is_divisible`."""
        self._first: dict[int, SuspendedPart] = {}
        """Each part as this leader has first seen it."""
        self._failures: dict[tuple[int, int], tuple[Instant, str]] = {}
        """(part key, member session) -> when to retry, and why loading failed."""
        self._declined: set[tuple[int, int]] = set()
        """(part key, member session) of declined offers."""
        self._since: dict[tuple[int, int], Instant] = {}
        """(part key, member session) -> when both were first present."""
        self._awaited: set[int] = set()
        """Sessions that will get a `Resume` once they have accepted the topology."""
        self._planned = -1
        """The ledger's `membership` version at the last planning pass."""
        self._plan_at: Instant | None = None
        self._asked_to_leave: dict[str, tuple[str, ...]] = {}
        """Drained member -> the named agents that it was asked to hand over."""
        self._drains_checked = -1
        """The ledger's `membership` version when the drained members were last looked at."""

    # --- reading ------------------------------------------------------------------------------------------------------

    @property
    def waits(self) -> bool:
        """Agents are loaded, and wait for the end of open epochs. No further epoch starts meanwhile."""
        return bool(self._attempts) and any(attempt.loaded for attempt in self._attempts.values())

    @property
    def is_placing(self) -> bool:
        """Whether commands that place loaded agents are on their way to the ledger."""
        return bool(self._attempts) and any(map(self._proposed, self._attempts))

    @property
    def has_arrivals(self) -> bool:
        """Whether a member is loading agents, or is about to."""
        return bool(self._attempts or (self._awaited and self._context.ledger.state.suspended))

    def wants_epoch(self, now: Instant) -> bool:
        """Whether agents have moved, and no further moves are in progress that the same epoch could cover."""
        if self._epoch_by is None:
            return False
        return not self.has_arrivals or now >= self._epoch_by

    def last_error(self, part: SuspendedPart) -> str:
        """Why a member could not load agents of this part; "" if none has failed."""
        return next((cause for (key, _), (_, cause) in self._failures.items() if key == part.key), "")

    def is_on_its_way(self, part: SuspendedPart, now: Instant) -> bool:
        """Whether a part was suspended a moment ago, and participants that can run all of it are there."""
        age_ns = self._context.ages.of(epoch_started(part.epoch), now)
        if age_ns is None or age_ns > _ORDINARY_MOVE_NS or part.bound or self.last_error(part):
            return False
        records = self._context.ledger.state.participants.values()
        hosts = [record for record in records if record.live and not (record.hands_over or record.stands_in)]
        agents = set(part.agents).difference(*(share_of(part, host, adopt=True) for host in hosts))
        kinds = set(part.shards.kinds).difference(*(host.hosts for host in hosts))
        return bool(hosts) and not agents and not kinds

    def next_instant(self) -> Iterator[Instant]:
        """Yield the instants at which this component needs a timer."""
        for instant in (self._plan_at, self._rebalancing.due, self._epoch_by):
            if instant is not None:
                yield instant

    # --- messages and results -----------------------------------------------------------------------------------------

    def suspend(self, lease: Lease, message: Suspend) -> None:
        """A member has stopped its agents, and wants to leave."""
        if message.incarnation == self._context.ledger.state.incarnation:
            self._suspend_requests[lease.session] = message

    def release(self, lease: Lease, message: Release, now: Instant) -> None:
        """A member has stopped shards that are more than its share."""
        if message.topology == self._context.ledger.state.topology.version:
            shards = self._own(lease.session, message.shards)
            note = ReleaseNote(session=lease.session, shards=shards, shared_ledger=message.shared_ledger)
            self._rebalancing.requested(note, now)

    def drain_requested(self, participant: str) -> None:
        """An operator has drained this participant, perhaps again."""
        self._asked_to_leave.pop(participant, None)
        self._drains_checked = -1

    def moved(self, now: Instant) -> None:
        """Agents have a new host. Until the next epoch, a rollback would need the effect ledger of their former one."""
        if self._epoch_by is None:
            self._epoch_by = Instant(now + MOVED_WAIT_NS)

    def epoch_starts(self) -> None:
        """An epoch is being started, which covers all moves so far."""
        self._epoch_by = None

    def missing(self, alerts: Alerts, now: Instant) -> None:
        """Create undeclared agents that a member holds messages for, by resuming a part without a snapshot."""
        context = self._context
        state = self._context.ledger.state
        if self._attempts or not state.incarnation_begun or not context.leases.all_ready:
            return
        agents = tuple(self._undeclared.due(alerts, now))
        if not agents:
            return
        agents = agents[: agents_that_fit(agents, COMMAND_BYTES_MAX // 2)]
        part = SuspendedPart(participant="", session=0, epoch=0, started_at=0, snapshot="", agents=agents)
        members = [
            record for member in state.topology.members if (record := self._eligible(member.session)) is not None
        ]
        takers = [member for member in self._not_failed(part, members, now) if share_of(part, member, adopt=True)]
        if takers:
            best = min(takers, key=lambda taker: (bool(taker.cordoned), len(taker.agents)))
            self._send_resume(part, best, NO_SHARDS, now, adopt=True)

    def ready(self, lease: Lease, message: ResumeReady, now: Instant) -> None:
        """A member has loaded agents, or says why it cannot."""
        attempt = self._attempts.get(lease.session)
        if attempt is None or attempt.order.ticket != message.ticket or attempt.loaded:
            return
        pair = attempt.order.part.key, lease.session
        if message.declined and not attempt.order.last_resort:
            self._declined.add(pair)
            self.ended(lease.session)
        elif message.failure:
            cause = sentence(f"{lease.participant} cannot load the saved agents: {message.failure}")
            self._failures[pair] = Instant(now + RESUME_RETRY_NS), cause
            self.ended(lease.session)
        else:
            self._failures.pop(pair, None)
            attempt.loaded = True

    def ended(self, session: int) -> None:
        """This member's attempt is over."""
        self._attempts.pop(session, None)
        self.replan()

    def replan(self) -> None:
        """Something has changed that may give suspended agents a host."""
        self._planned = -1

    def accepted(self, session: int) -> None:
        """A member has accepted a topology."""
        if session in self._awaited:
            self.replan()

    def catch_up(self, session: int) -> None:
        """Resend the pending `Resume` of a session that has just registered."""
        if session in self._attempts:
            self._context.send(session, self._attempts[session].order)

    # --- reconciliation -----------------------------------------------------------------------------------------------

    def reconcile(self, now: Instant) -> None:
        """Advance all handovers. The members must have been sent the current topology."""
        context = self._context
        state = context.ledger.state
        if self._suspend_requests:
            self._propose_suspensions()
        self._rebalancing.reconcile(now)
        if self._drains_checked != state.membership and context.leases.all_ready:
            self._ask_drained_to_leave()
        if not (state.suspended or self._attempts) or self.is_placing:
            return
        between_epochs = not context.ledger.epochs.open() and not context.proposals.busy("start")
        for session, attempt in list(self._attempts.items()):
            resume = attempt.order
            if resume.incarnation != state.incarnation or self._eligible(session) is None:
                self.ended(session)
            elif attempt.loaded and between_epochs and not context.proposals.full:
                command: BeginCommand | ResumeCommand = ResumeCommand(
                    session=session,
                    incarnation=resume.incarnation,
                    ticket=resume.ticket,
                    part=resume.part.key,
                    shards=resume.shards.naming(()),
                    suspended=len(resume.part.agents),
                    adopt=attempt.adopt,
                )
                if not resume.part.snapshot:
                    command = BeginCommand(
                        session=session, incarnation=resume.incarnation, ticket=resume.ticket, agents=resume.agents
                    )
                context.propose(("resume", str(session)), command)
        due = self._plan_at is not None and now >= self._plan_at
        if state.incarnation_begun and (due or self._planned != state.membership):
            self._plan(now)

    def _ask_drained_to_leave(self) -> None:
        state = self._context.ledger.state
        self._drains_checked = state.membership
        for member in state.topology.members:
            record = self._eligible(member.session) if member.cordoned and not member.shards else None
            agents = () if record is None or not record.cordoned else movable_agents(state, record)
            if agents and agents != self._asked_to_leave.get(member.id):
                self._asked_to_leave[member.id] = agents
                self._context.send(member.session, HandOver(session=member.session))

    def _proposed(self, session: int) -> bool:
        return self._context.proposals.busy("resume", str(session))

    def _propose_suspensions(self) -> None:
        context = self._context
        for session, request in list(self._suspend_requests.items()):
            if context.proposals.busy("suspend", str(session)) or context.proposals.full:
                continue
            del self._suspend_requests[session]
            command = SuspendCommand(
                session=session,
                incarnation=request.incarnation,
                holds_messages=request.holds_messages,
                need_ledger=_fitting(request.need_ledger),
                bound=self._own(session, request.bound),
            )
            context.propose(("suspend", str(session)), command)

    def _own(self, session: int, shards: Shards) -> Shards:
        """Restrict shards to the kinds that a session hosts, which also bounds the ledger entry's size."""
        record = self._context.ledger.participants.by_session(session)
        return Shards.all_of(() if record is None else record.hosts) & shards

    def _eligible(self, session: int) -> ParticipantRecord | None:
        """Return a session's record if it can receive agents: it is a member and is not leaving."""
        record = self._context.ledger.participants.by_session(session)
        stays = record is not None and record.state == MEMBER and not record.hands_over and not record.stands_in
        return record if stays else None

    def _plan(self, now: Instant) -> None:
        state = self._context.ledger.state
        members = [
            record for member in state.topology.members if (record := self._eligible(member.session)) is not None
        ]
        members.sort(key=lambda record: (bool(record.cordoned), len(record.agents), record.id))
        pairs = [(part.key, record.session) for part in state.suspended for record in members]
        self._since = {pair: self._since.get(pair, now) for pair in pairs}
        self._failures = {pair: failure for pair, failure in self._failures.items() if pair in self._since}
        self._declined.intersection_update(pairs)
        loading = {attempt.order.part.key for attempt in self._attempts.values()}
        not_ready = frozenset(self._context.leases.not_ready())
        self._awaited.clear()
        self._first = {part.key: self._first.get(part.key, part) for part in state.suspended}
        for part in state.suspended:
            if self._is_divisible(part):
                self._divide(part, members, not_ready, now)
                continue
            host = None if part.key in loading else next(self._hosts(part, members, now), None)
            if host is None or host[0].session in self._attempts:
                continue
            if host[0].session in not_ready:
                self._awaited.add(host[0].session)  # its own agents may not have begun yet
            else:
                shares = EvenShares(self._not_failed(part, members, now))
                self._send_resume(part, host[0], self._shards(part, host[0], shares, now), now, adopt=host[1])
        takeover_ns = state.policy_in_force.takeover_after_ns
        instants = [Instant(since + takeover_ns) for since in self._since.values()]
        instants += [at for at, _ in self._failures.values()]
        self._planned = state.membership
        self._plan_at = min((at for at in instants if at > now), default=None)

    def _is_divisible(self, part: SuspendedPart) -> bool:
        """Whether members may load a part's shards in parallel, so that takeover time does not grow with the fleet.

        The first shards must be resumed alone: they take all messages whose senders are not in the part (`kept_with`).
        """
        opened = bool(part.release) or part != self._first[part.key]
        return opened and not part.agents and not part.bound

    def _divide(
        self, part: SuspendedPart, members: list[ParticipantRecord], not_ready: frozenset[int], now: Instant
    ) -> None:
        candidates = self._not_failed(part, members, now)
        free = part.shards - Shards.union(attempt.order.shards for attempt in self._attempts.values())
        shares = EvenShares(candidates)
        for record in candidates:
            if free and record.session not in self._attempts and (share := shares.top_up(record, free)):
                free -= share
                if record.session in not_ready:
                    self._awaited.add(record.session)
                else:
                    self._send_resume(part, record, share, now, adopt=False)

    def _hosts(
        self, part: SuspendedPart, members: list[ParticipantRecord], now: Instant
    ) -> Iterator[tuple[ParticipantRecord, bool]]:
        """Members that can have agents of a part now, best first, and whether they adopt them."""
        candidates = self._not_failed(part, members, now)
        former = self._context.ledger.state.participants.get(part.participant)
        if former is not None and former.cordoned and not (part.need_ledger or part.bound):
            others = [record for record in candidates if not record.cordoned]
            yield from ((record, False) for record in others if share_of(part, record, adopt=False))
            yield from ((record, True) for record in others if share_of(part, record, adopt=True))
        yield from ((record, False) for record in candidates if share_of(part, record, adopt=False))
        shares = EvenShares(candidates)
        for record in sorted(candidates, key=lambda record: record.id != part.participant):
            own = record.id == part.participant
            if not part.agents and not part.shards:
                # The part has only messages. Any member that reaches all others can send them on.
                # One without agents could die with them, and no rollback would follow.
                if own or (record.targets is None and not record.agentless):
                    yield record, True
            elif (own or self._waited(part, record, now)) and share_of(part, record, adopt=True):
                yield record, True
            elif part.shards and self._shards(part, record, shares, now):
                yield record, False

    def _not_failed(
        self, part: SuspendedPart, members: list[ParticipantRecord], now: Instant
    ) -> list[ParticipantRecord]:
        if self._declined and not self._all_hosts_tried(part):
            members = [record for record in members if (part.key, record.session) not in self._declined]
        return [member for member in members if self._failures.get((part.key, member.session), (now, ""))[0] <= now]

    def _all_hosts_tried(self, part: SuspendedPart) -> bool:
        """Whether each member that could take shards of a part has declined them, or has failed to load them."""
        kinds = set((part.shards - part.bound).kinds)
        for member in self._context.ledger.state.topology.members:
            pair = part.key, member.session
            has_tried = pair in self._declined or pair in self._failures
            if not has_tried and self._eligible(member.session) and not kinds.isdisjoint(member.hosts):
                return False
        return True

    def _waited(self, part: SuspendedPart, record: ParticipantRecord, now: Instant) -> bool:
        former = self._context.ledger.participants.by_session(part.session)
        if former is not None and former.stands_in:
            return True
        # The wait starts when the member joins. Otherwise the first member of a starting cluster would take everything.
        takeover_ns = self._context.ledger.policy.takeover_after_ns
        return bool(takeover_ns) and now >= self._since[part.key, record.session] + takeover_ns

    def _shards(self, part: SuspendedPart, record: ParticipantRecord, shares: EvenShares, now: Instant) -> Shards:
        """The shards of a part that a member can have now."""
        free = part.shards if self._waited(part, record, now) else part.shards - part.bound
        share = shares.top_up(record, free)
        if record.id == part.participant:
            share |= part.shards & self._own(record.session, part.bound)
        return share

    def _send_resume(
        self, part: SuspendedPart, record: ParticipantRecord, shards: Shards, now: Instant, *, adopt: bool
    ) -> None:
        context = self._context
        self._tickets += 1
        resume = Resume(
            term=context.term,
            session=record.session,
            incarnation=context.ledger.state.incarnation,
            ticket=f"{context.term}.{self._tickets}",
            part=part,
            agents=share_of(part, record, adopt=adopt),
            shards=shards,
            elapsed_ns=context.ages.of(epoch_started(part.epoch), now) or 0,
            ancestry=context.ledger.lineage.ancestry,
            last_resort=(part.key, record.session) in self._declined,
        )
        self._attempts[record.session] = _Attempt(resume, adopt)
        context.send(record.session, resume)


def _fitting(agents: tuple[str, ...] | None) -> tuple[str, ...] | None:
    """The agents, if they fit an entry. None means all, which is always safe."""
    return agents if command_bytes(agents) <= COMMAND_BYTES_MAX // 2 else None


class UndeclaredAgents:
    """Detects agents that have messages waiting but that no participant declares."""

    def __init__(self, context: LeaderContext) -> None:
        self._context = context
        self._since: dict[str, Instant] = {}
        """Kind -> when it was first reported missing, which starts the grace period for a late participant."""

    def due(self, alerts: Alerts, now: Instant) -> list[str]:
        """Return the agents in a member's alerts that should be created now."""
        context = self._context
        state = self._context.ledger.state
        names = [alert.agent for alert in alerts.listed if alert.kind == MISSING_AGENT][:ALERTS_LISTED_MAX]
        live = [record for record in state.participants.values() if record.live]
        taken = {kind for record in live for kind in record.kinds}.difference(state.sharded)
        names = [name for name in names if name.partition("/")[0] in taken and AGENT_PATTERN.fullmatch(name)]
        if not names or not context.ledger.policy.takeover_after_ns:
            return []
        agents = undeclared(state, context.ledger.lineage, names)
        return [name for name in agents if now >= self._since.setdefault(name.partition("/")[0], now) + UNDECLARED_NS]
