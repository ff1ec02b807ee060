"""Prepares rollbacks: detects that one is needed, chooses the epoch, places the agents, and proposes it.

After every event, `reconcile` compares the ledger with this leader's state and takes the next action. A leader that
takes over in the middle of a restore therefore runs the same code.

A rollback is needed if a member is lost, a rollback has failed, or an operator requests one. A live participant may
be declared lost by mistake. It is then a fenced zombie of the old incarnation. The steps are:

1. Read the target epoch's manifest (`coordinator.leader.restore_points`).
2. Wait for the hosts of orphaned agents, or let others adopt them (`coordinator.leader.placement`).
3. Propose the rollback. Once it has started, `coordinator.leader.restoring` executes it.
4. Send the new incarnation's topology, which is the signal to resume (`coordinator.leader.members`).

The wait for a lost participant (`takeover_after`) counts only while the same sessions could take over throughout. So
after an outage of all hosts, the first one that returns gives the others the whole wait (I163).

With turn logs, a rollback undoes answered calls, even at healthy hosts. So while the logs of all lost members could
still be resumed, only an operator starts one (P24). That holds however long they stay away, whatever code they need.

Until every agent has a host, the survivors keep running in the old incarnation, and that work is discarded. In return,
one rollback is enough for a cluster that restarts piece by piece.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from msgspec import UNSET

from coordinator.leader import crash_loops
from coordinator.leader.ages import Spacing, rollback_begun
from coordinator.leader.placement import Placement, could_take_over, describe_missing, place, rename_hint, standby_hint
from coordinator.leader.restore_points import CAUSE_CHARS, RestorePoints
from coordinator.leader.restoring import Restoring
from coordinator.ledger import (
    AdoptCommand,
    RollbackCommand,
)
from coordinator.ledger.commands import agents_that_fit, command_bytes, sentence
from coordinator.ledger.records import FAILED, SEALED, SUPERSEDED
from coordinator.ledger.shards import placed_shards
from protocol.ids import Instant
from protocol.limits import (
    COMMAND_BYTES_MAX,
    DROPPED_MAX,
    RESTORE_NAMES_BYTES_MAX,
)
from protocol.restore.ancestry import LeftOut
from protocol.restore.renames import rename_problem
from protocol.shards import Shards, whole_kind

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

    from coordinator.leader.context import LeaderContext
    from coordinator.leader.events import RestoreRequested
    from coordinator.leader.recovery_workers import RecoveryWorkers
    from coordinator.ledger import Ledger, ParticipantRecord, RollbackRecord

_BATCH_BYTES = COMMAND_BYTES_MAX - 1024
_TOO_MANY_LOGS = (
    "a restore cannot record how far its preview has read the logs of so many participants. Name the inputs with "
    "--leave-out, or stop their senders and request the restore over the HTTP API without `seen`"
)


class _Restored(NamedTuple):
    """The agents that exist after a rollback."""

    agents: Mapping[str, str]
    """Those of the epoch, by their new names, with their hosts in it."""
    last_hosts: Mapping[str, str]
    new: set[str]
    """Those that the epoch does not contain."""
    names: Mapping[str, str]
    """Old name -> new name."""
    dropped: tuple[str, ...]
    """Agents of the epoch that have been given up since."""


class Rollbacks:
    """Rollbacks of one leader. Part of `Leader`; active only while it leads.

    Args:
        context: State shared by the leader's components.
        fences: Names of the stores and sinks that must acknowledge each incarnation.
        recovery_workers: Knows which lost participants another host may still recover from their logs.

    Attributes:
        points: The epochs that a rollback can go to.
        restoring: The rollback that has begun.
        waiting: A description of what is blocking the next rollback, or "".
        damage: Why no epoch can be restored automatically, or "".
    """

    def __init__(self, context: LeaderContext, fences: tuple[str, ...], recovery_workers: RecoveryWorkers) -> None:
        self._recovery_workers = recovery_workers
        self._context = context
        context.is_adopting = self._is_adopting
        self._fences = fences
        self.waiting = ""
        self.points = RestorePoints(context)
        self.restoring = Restoring(context, self.points)
        self._request: RestoreRequested | None = None
        self._automatic = True
        """Whether the rollback that was last proposed is the leader's own."""
        self._forget()

    def _forget(self) -> None:
        self.waiting = self.damage = self.unhosted = ""
        self.points.forget()
        self.restoring.forget()
        self._need_since: Instant | None = None
        self._absent_since: dict[str, Instant] = {}
        """Participant whose agents have no host -> when this leader began to wait for it."""
        self._takers: frozenset[int] = frozenset()
        """The sessions that could have taken over when these waits began."""

    @property
    def _ledger(self) -> Ledger:
        return self._context.ledger

    @property
    def asked_for(self) -> int | None:
        """The target epoch of an operator's pending request, if any."""
        return None if self._request is None else self._request.epoch

    # --- leadership ---------------------------------------------------------------------------------------------------

    def begin(self, now: Instant) -> None:
        """Reset for a new term, once this leader's `LeadCommand` is applied."""
        self._forget()
        self.restoring.begin(now)

    def end(self) -> None:
        """Drop pending work after losing leadership."""
        if self._request is not None:
            self._context.refuse(
                self._request.request, "unknown-outcome", "leadership was lost before the outcome was known"
            )
            self._request = None
        self._forget()

    # --- requests and messages ----------------------------------------------------------------------------------------

    def requested(self, event: RestoreRequested) -> None:
        """An operator wants to restore the cluster from an epoch."""
        context = self._context
        proposed = context.proposals.busy("rollback")
        if self._request is not None or (proposed and not self._automatic):
            context.refuse(event.request, "busy", "another rollback is being prepared")
        elif proposed:
            self._request = event  # `answered` rechecks it, since the automatic rollback may satisfy it
        elif gone := self._not_kept(event.epoch):
            context.refuse(event.request, *gone)
        elif (running := self._ledger.state.rollback) is not None and self._is_in_progress(running, event):
            # This rollback is running already: the answer to the first request was lost, or somebody else was faster.
            context.answer(
                event.request, ok=True, outcome="begun", incarnation=running.incarnation, epoch=running.epoch
            )
        elif command_bytes(event.through) > RESTORE_NAMES_BYTES_MAX:
            context.refuse(event.request, "left-out-full", _TOO_MANY_LOGS)
        elif refusal := self._immovable(event.moves):
            context.refuse(event.request, "not-placed", refusal)
        else:
            self._request = event
            self.points.asked()

    def _not_kept(self, epoch: int | None) -> tuple[str, str] | None:
        """Return an error code and message if the epoch is not available for a restore."""
        if not epoch:
            return None
        record = self._ledger.epochs.get(epoch)
        if record is None:
            return "unknown", f"there is no epoch {epoch}"
        return None if record.kept else ("not-committed", f"epoch {epoch} is {record.fate}")

    def _is_in_progress(self, record: RollbackRecord, event: RestoreRequested) -> bool:
        wanted = self._ledger.lineage.recovery_epoch if event.epoch is None else event.epoch
        # A request without an epoch and without renames keeps all names as they are.
        takes_names = event.epoch is None and not event.renames
        if wanted:
            same_names = takes_names or tuple(sorted(event.renames)) == record.renames
        else:
            # For a rollback to the start, the record holds all renames that were ever carried out, and not only those
            # of its request. So compare the request with what this rollback did to the names before it.
            called = self._ledger.lineage.ancestry.current_name
            before = record.incarnation - 1
            same_names = all(old != new and called(old, before) == new for old, new in event.renames)
        if self._ledger.participants.lost_members():
            return False  # the running rollback cannot be done any more, so this request needs another one
        named = event.leave_out
        rules = self._ledger.state.left_out
        if named is not None and LeftOut(record.incarnation, wanted, named, event.through) not in rules:
            return False
        return record.running and record.epoch == wanted and same_names and not event.moves

    def _immovable(self, moves: tuple[tuple[str, str], ...]) -> str:
        """Why an agent cannot move to the named host; "" if all can."""
        for agent, name in moves:
            target = self._ledger.state.participants.get(name)
            if target is None or not target.live:
                return f"{name} is not a live participant"
            if agent in placed_shards(self._ledger.state):
                return f"{agent} is an on-demand agent: it moves only with its shard, when hosts join or leave"
            if self._ledger.participants.host_of(agent) is None:
                return f"nobody hosts {agent}"
            if agent.partition("/")[0] not in target.kinds and agent not in target.declared:
                return f"{name} does not take agents of kind {agent.partition('/')[0]}"
        return ""

    # --- results from the driver --------------------------------------------------------------------------------------

    def answered(self, slot: str, result: Mapping[str, object], now: Instant) -> None:
        """A `RollbackCommand` has its result. If the ledger refused it, `reconcile` prepares another one."""
        if slot == "rollback" and result["ok"] and result.get("outcome") == "begun":
            self._need_since = None
            self._absent_since.clear()
            self.restoring.begun(now)
        request = self._request
        self._request = None
        if request is not None:
            self.requested(request)

    # --- reconciliation -----------------------------------------------------------------------------------------------

    def reconcile(self, now: Instant) -> None:
        """Advance the running rollback, and prepare a new one if needed."""
        self.restoring.reconcile(now)
        self.damage = self.unhosted = ""
        cause = self._need()
        if not cause:
            self._need_since = None
            self._absent_since.clear()  # a participant that resumed from its log gets a full wait after its next crash
            self.waiting = ""
            return
        if self._need_since is None:
            self._need_since = now
        self._prepare(cause, now)

    # --- preparation --------------------------------------------------------------------------------------------------

    def _need(self) -> str:
        """Why a rollback is needed now; "" if none is."""
        if self._request is not None:
            return self._request.reason or "an operator asked for it"
        ledger = self._ledger
        origin = ledger.state.origin
        if origin is not None and not (ledger.state.rollbacks or ledger.state.leap or ledger.state.stopped):
            # The policy does not matter here: without this rollback the fork never runs.
            live = any(record.live for record in ledger.state.participants.values())
            return f"this cluster begins as a fork of epoch {origin.epoch} of {origin.cluster}" if live else ""
        record = ledger.state.rollback
        if record is not None and record.state == SUPERSEDED and not ledger.state.stopped:
            return record.cause  # see `coordinator.ledger.recovery`; here, too, the policy does not matter
        if (leap := ledger.state.leap) is not None and leap.missed:
            return f"{leap.missed} knows of changes that the ledger of `cleancut recover` lacks"
        if ledger.policy.recovery != "auto" or ledger.state.policy is None or ledger.state.stopped:
            return ""
        lost = ledger.participants.lost_members()
        if lost:
            first = ledger.state.participants.get(lost[0].id)
            why = "" if first is None else first.cause or first.before
            more = f" and {len(lost) - 1} more" if len(lost) > 1 else ""
            return f"{lost[0].id}{more} lost{': ' if why else ''}{why[:CAUSE_CHARS]}"
        if record is not None and record.state == FAILED:
            return f"{record.participant} could not be restored: {record.failure[:CAUSE_CHARS]}"
        return ""

    def state(self) -> tuple[str, str]:
        """Return the state (``running``, ``waiting``, ``restoring``, ``failed`` or ``stopped``) and its reason."""
        ledger = self._ledger
        record = ledger.state.rollback
        if ledger.state.stopped:
            return "stopped", ledger.state.stopped
        if record is not None and record.running:
            return "restoring", self.waiting or self.restoring.waiting or record.cause
        cause = self._need()
        if cause:
            return "waiting", f"{cause}; {self.waiting}" if self.waiting else cause
        if record is not None and record.state == FAILED:
            return "failed", f"{record.participant}: {record.failure}"
        if ledger.policy.recovery == "manual" and ledger.participants.lost_members():
            return "waiting", f"{ledger.participants.lost_members()[0].id} is lost; an operator has to restore"
        return "running", ""

    def _prepare(self, cause: str, now: Instant) -> None:
        """Read the manifest, place the agents, propose the rollback: as many of these steps as are possible now."""
        context = self._context
        ledger = self._ledger
        sealing = (
            record.state == SEALED or context.proposals.busy("seal", str(record.epoch))
            for record in ledger.epochs.open()
        )
        if context.proposals.busy("rollback") or any(sealing):
            return  # a sealed epoch cannot be aborted, and may become the target
        if gone := self._not_kept(self.asked_for):
            self._refuse_request(*gone)  # the epoch was retired after the request arrived
            return
        if reason := self._reason_to_wait(now):
            self.waiting = reason
            return

        # Step 1: the epoch, and its agents.
        epoch = self.points.choose(self._request)
        if isinstance(epoch, str):
            self.waiting = epoch
            self.damage = epoch if self._request is None else ""
            self._refuse_request("corrupt", epoch)
            return
        restored = self._agents_to_restore(epoch, now)
        if restored is None:
            return

        # Step 2: a host for each agent. An operator may give up those that have none.
        live = [record for record in ledger.participants.all() if record.live]
        placement, dropped = self._place(epoch, restored, now)
        if placement.missing and live and self._request is not None and self._request.allow_unclaimed:
            dropped = tuple(sorted({*dropped, *(agent for names in placement.missing.values() for agent in names)}))
            placement = placement._replace(missing={})
            if len(dropped) > DROPPED_MAX:
                self._refuse_request(
                    "not-placed", f"{len(dropped)} agents would be given up; the limit is {DROPPED_MAX}"
                )
                return
        renames = tuple(sorted((restored.names if epoch else self._since_the_start(restored.names)).items()))
        if self._request is not None:
            size = command_bytes((renames, dropped, *(self._request.leave_out or ()), *self._request.through))
            if size > RESTORE_NAMES_BYTES_MAX:
                why = f"the ids to rename or give up take {size} bytes, over the limit of {RESTORE_NAMES_BYTES_MAX}"
                self._refuse_request("bad-map", f"{why}: do it in parts, with an epoch between them")
                return
        if self._request is not None and self._request.deferred:
            self._propose(epoch, cause, now, renames=renames, dropped=dropped)
            return
        awaited = self._awaited(now)
        if placement.missing or awaited or all(record.stands_in for record in live):
            self._not_placed(describe_missing(placement.missing) or awaited or "any participant")
            self.waiting += standby_hint(placement.missing, live) + rename_hint(placement.missing, live)
            self.waiting += self._recovery_workers.describe()
            self.unhosted = self.waiting
            return
        if not self._settle_hosts(restored, placement, frozenset(record.id for record in live)):
            return

        # Step 3: the proposal.
        self.waiting = ""
        self._propose(epoch, cause, now, renames=renames, dropped=dropped)

    def _is_adopting(self) -> bool:
        """A newer epoch may lack an adopted agent, which would then start from scratch and repeat its message ids."""
        state = self._ledger.state
        proposals = self._context.proposals
        if state.adoptions:
            return bool(self._need()) or proposals.busy("rollback")
        return self._need_since is not None and any(proposals.busy("adopt", name) for name in state.participants)

    def _reason_to_wait(self, now: Instant) -> str:
        """Return why a rollback would be premature, or "" if it is not."""
        if self._request is None and now < crash_loops.rollback_not_before(self._context):
            return "a pause after the last rollbacks"
        if self._request is None and (awaited := self.awaited_logs()):
            return self._describe_wait(awaited)
        suspected = self._context.leases.suspected()
        if suspected:
            # It will soon be back or lost. Wait for that, so that one rollback is enough for all that fail together.
            return f"{suspected} is suspected"
        unheard = [lease.participant for lease in self._context.leases.all() if not lease.has_registered]
        if unheard and self._request is None:
            # This leader has only inherited its session, so it may have died in the same outage.
            return f"{min(unheard)} has not connected to this leader"
        return ""

    def _agents_to_restore(self, epoch: int, now: Instant) -> _Restored | None:
        """Work out which agents need a host. None: the manifest is not read yet, or the request was refused."""
        last_hosts = {agent: member.id for member in self._ledger.state.topology.members for agent in member.agents}
        agents: Mapping[str, str]
        if epoch:
            known = self.points.agents_of(epoch, now)
            if known is None:
                self.waiting = self.points.last_error or self.waiting
                return None
            agents = known
        else:
            agents = last_hosts
        names = self._names(epoch, agents)
        if names is None:
            return None
        new = last_hosts.keys() - self._held(epoch, agents, names) if epoch else frozenset[str]()
        agents, undone = self._with_suspended(epoch, agents, renames=bool(names))
        new = {*new, *undone}
        last_hosts = {**last_hosts, **undone}
        agents = {names.get(agent, agent): name for agent, name in agents.items()}
        dropped = self._dropped(epoch, agents)
        agents = {agent: name for agent, name in agents.items() if agent not in dropped}
        return _Restored(agents, last_hosts, new - agents.keys(), names, dropped)

    def _place(self, epoch: int, restored: _Restored, now: Instant) -> tuple[Placement, tuple[str, ...]]:
        """Find hosts, and start the wait for absent ones. Also return the agents and kinds that are given up."""
        ledger = self._ledger
        agents = restored.agents
        dropped = restored.dropped
        shard_kinds = self._shard_kinds(epoch, renames=bool(restored.names))
        needed_kinds = {kind for _, kind in shard_kinds if not self._is_given_up(kind, epoch)}
        self._update_takers(agents.keys() - ledger.state.adoptions.keys(), needed_kinds)
        given_up = {name: self._wait_expired(name, since, now) for name, since in self._absent_since.items()}
        placement = place(
            agents,
            ledger.participants.all(),
            given_up,
            adopted=ledger.state.adoptions,
            last=restored.last_hosts,
            new=restored.new,
            anybody=self._request is not None,
        )
        for name, kind in self._kinds_without_host(shard_kinds, given_up):
            if self._is_given_up(kind, epoch):
                dropped = tuple(sorted({*dropped, whole_kind(kind)}))
            else:
                placement.missing[name] = (*placement.missing.get(name, ()), whole_kind(kind))
        for name in placement.missing:
            self._waiting_since(name, now)
        return placement, dropped

    def _settle_hosts(self, restored: _Restored, placement: Placement, present: frozenset[str]) -> bool:
        """Propose the adoptions and requested moves that the ledger lacks. Return whether it has them all."""
        ledger = self._ledger
        adopted = ledger.state.adoptions
        moves = {} if self._request is None else dict(self._request.moves)
        absent = sorted(name for name in moves.values() if name not in present)
        if absent:
            self._refuse_request("not-placed", f"{absent[0]} is no longer a live participant")
            return False
        # An abandoned restore may have placed agents that have ended since its epoch. They would start from scratch.
        wanted = {*restored.agents, *restored.new, *moves}
        if ended := {agent: to for agent, to in adopted.items() if agent not in wanted}:
            self._adopt(_by_target(ended), move=True, cancel=True)
            return False
        moves = {
            agent: to for agent, to in moves.items() if (adopted.get(agent) or ledger.participants.host_of(agent)) != to
        }
        if placement.adoptions or moves:
            # Adoptions must be in the ledger first. A later pass then proposes the rollback that applies them.
            self._adopt({**placement.adoptions, **_by_target(moves)}, move=bool(moves))
            return False
        return True

    def _update_takers(self, agents: Collection[str], shard_kinds: Collection[str]) -> None:
        """Restart the waits for lost participants, unless the sessions that have been waiting can still take over."""
        hosts = [record for record in self._ledger.participants.all() if record.live]
        remaining = [record for record in hosts if record.session in self._takers]
        if self._absent_since and could_take_over(remaining, agents, shard_kinds):
            return
        self._absent_since.clear()
        takers = hosts if could_take_over(hosts, agents, shard_kinds) else []
        self._takers = frozenset(record.session for record in takers)

    def _waiting_since(self, participant: str, now: Instant) -> Instant:
        """Return when the wait for a lost participant began. It begins now, if somebody could take over."""
        return self._absent_since.setdefault(participant, now) if self._takers else now

    def _kinds_without_host(
        self, shard_kinds: Iterable[tuple[str, str]], given_up: Mapping[str, bool]
    ) -> list[tuple[str, str]]:
        """Last host and kind of shards that cannot be placed yet. The ledger places all others by itself."""
        ledger = self._ledger
        live = {record.id: record for record in ledger.participants.all() if record.live}
        hosted = {kind for record in live.values() for kind in record.hosts}
        lost = [member.id for member in ledger.state.topology.members if member.shards and member.id not in live]
        awaited = {name for name in lost if self._request is None and not given_up.get(name)}
        return [(name, kind) for name, kind in shard_kinds if kind not in hosted or name in awaited]

    def _shard_kinds(self, epoch: int, *, renames: bool) -> list[tuple[str, str]]:
        """Last host and kind of the shards that need a host after a rollback to this epoch."""
        ledger = self._ledger
        request = self._request
        present = [(member.id, member.shards) for member in ledger.state.topology.members if member.shards]
        everybody = renames or (request is not None and request.allow_unclaimed)
        seen = Shards.union(part.shards for part in (() if everybody else ledger.handovers.surviving(epoch)))
        suspended = ((part.participant, part.shards) for part in ledger.state.suspended)
        needed = set()
        for name, shards in (*present, *suspended, *self.points.shards.get(epoch, ())):
            needed |= {(name, kind) for kind in (shards - seen).kinds}
            seen |= shards
        retired = ledger.state.retired_kinds or ()
        return sorted((name, kind) for name, kind in needed if kind not in retired)

    def _is_given_up(self, kind: str, epoch: int) -> bool:
        """Whether an operator has given up the agents of this kind since the epoch, and nobody has hosted it again."""
        ledger = self._ledger
        again = kind in placed_shards(ledger.state).kinds
        return self._keeps_renames() and not again and whole_kind(kind) in ledger.lineage.given_up_since(epoch)

    def _with_suspended(
        self, epoch: int, agents: Mapping[str, str], *, renames: bool
    ) -> tuple[Mapping[str, str], dict[str, str]]:
        """Return the epoch's agents that need a host, and suspended agents that it lacks, with their last hosts."""
        ledger = self._ledger
        resumes_all = renames or (self._request is not None and self._request.allow_unclaimed)
        stay = {agent for part in (() if resumes_all else ledger.handovers.surviving(epoch)) for agent in part.agents}
        held = self._held(epoch, agents, ledger.lineage.names_since(epoch, agents)) if epoch else frozenset(agents)
        undone = {
            agent: part.participant for part in ledger.state.suspended for agent in part.agents if agent not in held
        }
        return {agent: host for agent, host in agents.items() if agent not in stay}, undone

    def _awaited(self, now: Instant) -> str:
        """Describe a participant with a turn log that was lost during a rollback and may return, or return "".

        It may also be one that the epoch does not hold.
        """
        ledger = self._ledger
        if self._request is not None or ledger.policy.durability != "turn":
            return ""
        absent = []
        for member in ledger.participants.lost_members():
            record = ledger.state.participants.get(member.id)
            if record is None or record.live or record.damaged:
                return ""  # it is back without its log, or the log is damaged
            absent.append(member.id)
        for name in absent:
            if not self._wait_expired(name, self._waiting_since(name, now), now):
                return f"{name}, which may have its log"
        return ""

    def awaited_logs(self) -> list[ParticipantRecord]:
        """Return the lost members if their turn logs can avoid a rollback. Empty if one is needed anyway."""
        participants = self._ledger.participants
        awaited = []
        for member in participants.lost_members():
            record = self._ledger.state.participants.get(member.id)
            if record is None or not participants.may_resume(record):
                return []
            awaited.append(record)
        return awaited

    def _describe_wait(self, awaited: Sequence[ParticipantRecord]) -> str:
        """Name both ways to end the wait for turn logs, and what the second undoes."""
        epoch = self._ledger.lineage.recovery_epoch
        since = f"epoch {epoch}" if epoch else "the start"
        # A log on its host's disk cannot be read, so its input is handled only when that host returns.
        option = "" if all(record.shared_log for record in awaited) else " --allow-reordering"
        restore = f"undo all turns since {since}, answered calls too, with `cleancut epoch restore latest{option}`"
        for record in awaited:
            if needs := record.needs or self._recovery_workers.incompatibility(record.id):
                return (
                    f"its agents are waiting for code compatible with the log of {record.id}: {needs}. Start such "
                    f"code, or {restore}"
                )
        name = next((record.id for record in awaited if not self._recovery_workers.expected(record.id)), None)
        if name is None:
            return f"its log is in a database{self._recovery_workers.describe()}"
        return (
            f"the cluster waits for the turn log of {name}{self._recovery_workers.describe()}. "
            f"Start {name} again, which undoes nothing, or {restore}"
        )

    def _wait_expired(self, participant: str, since: Instant, now: Instant) -> bool:
        """Whether the wait for a lost participant is over."""
        takeover_ns = self._ledger.policy.takeover_after_ns
        return bool(takeover_ns) and now >= since + takeover_ns and not self._recovery_workers.expected(participant)

    def _keeps_renames(self) -> bool:
        """Whether the next rollback keeps what earlier ones since the epoch have renamed and given up.

        It does, unless an operator names an epoch or new names: that request alone then says what is renamed.
        """
        request = self._request
        return request is None or (request.epoch is None and not request.renames)

    def _names(self, epoch: int, agents: Mapping[str, str]) -> Mapping[str, str] | None:
        """Old name -> new name, for agents of the epoch, or for the present agents in a rollback to the start.

        None: the request was refused.
        """
        request = self._request
        if self._keeps_renames():
            return self._ledger.lineage.names_since(epoch, agents) if epoch else {}
        assert request is not None
        renames = dict(request.renames)
        hosted = {agent for record in self._ledger.participants.all() if record.live for agent in record.agents}
        shards = placed_shards(self._ledger.state)
        problem = rename_problem(renames, agents, hosted, shards)
        if problem:
            self._refuse_request("bad-map", problem)
            return None
        return renames

    def _held(self, epoch: int, agents: Iterable[str], names: Mapping[str, str]) -> frozenset[str]:
        """The present names of the agents that an epoch holds, without the changes that an operator asks for now."""
        called = names if self._keeps_renames() else self._ledger.lineage.names_since(epoch, agents)
        return frozenset(called.get(agent, agent) for agent in agents)

    def _since_the_start(self, names: Mapping[str, str]) -> Mapping[str, str]:
        """First name of each agent that was ever renamed -> its name from now on.

        Args:
            names: Name now -> name from now on.
        """
        first = self._ledger.lineage.names_since(0, ())
        renames = {old: names.get(current, current) for old, current in first.items()}
        for current, new in names.items():
            if current not in first.values():
                renames.setdefault(current, new)
        return {old: new for old, new in renames.items() if old != new}

    def _dropped(self, epoch: int, agents: Mapping[str, str]) -> tuple[str, ...]:
        if not self._keeps_renames():
            return ()
        given_up = self._ledger.lineage.given_up_since(epoch)
        return tuple(
            sorted(agent for agent in given_up if agent in agents and self._ledger.participants.host_of(agent) is None)
        )

    def _refuse_request(self, code: str, text: str) -> None:
        request = self._request
        self._request = None
        if request is not None:
            self._context.refuse(request.request, code, text)

    def _not_placed(self, agents: str) -> None:
        self.waiting = f"no host for {agents}"
        self._refuse_request("not-placed", f"no live participant hosts, or can take, {agents}")

    def _adopt(self, adoptions: Mapping[str, tuple[str, ...]], *, move: bool, cancel: bool = False) -> None:
        context = self._context
        if any(context.proposals.busy("adopt", name) for name in self._ledger.state.participants):
            return  # Wait for the results: else the same agents would be placed once more, and unevenly.
        for name, agents in adoptions.items():
            part = agents[: agents_that_fit(agents, _BATCH_BYTES)]
            session = self._ledger.state.participants[name].session
            context.propose(
                ("adopt", name), AdoptCommand(session=session, agents=part, move=move, cancel=cancel or UNSET)
            )

    def _propose(
        self,
        epoch: int,
        cause: str,
        now: Instant,
        *,
        renames: tuple[tuple[str, str], ...] = (),
        dropped: tuple[str, ...] = (),
    ) -> None:
        context = self._context
        state = self._ledger.state
        request = self._request
        self._request = None
        self._automatic = request is None
        wanted = self._ledger.lineage.recovery_epoch
        back = self.points.further_back(epoch, wanted)
        context.propose(
            ("rollback",),
            RollbackCommand(
                even=self._context.ledger.state.has_shards or UNSET,
                incarnation=state.next_incarnation,
                epoch=epoch,
                membership=state.membership,
                cause=sentence(cause + back),
                in_place_of=wanted if back else UNSET,
                automatic=request is None,
                fences=self._fences,
                newest=wanted if request is None or request.epoch is None else None,
                waited_ns=0 if self._need_since is None else now - self._need_since,
                renames=renames,
                dropped=dropped,
                leave_out=UNSET if request is None or request.leave_out is None else request.leave_out,
                through=(request is not None and request.through) or UNSET,
                deferred=(request is not None and request.deferred) or UNSET,
            ),
            request="" if request is None else request.request,
            spacing=self._spacing(now) if request is None else None,
            again=request,
        )

    def _spacing(self, now: Instant) -> Spacing:
        """How long ago the earlier automatic rollbacks were, so that the ledger counts the right ones."""
        earlier = []
        for incarnation, record in sorted(self._ledger.state.rollbacks.items()):
            passed_ns = self._context.ages.of(rollback_begun(incarnation), now)
            if record.automatic and passed_ns is not None:
                earlier.append((record.started_at, passed_ns))
        return Spacing(window_ns=self._ledger.policy.rollback_window_ns, earlier=tuple(earlier))

    # --- time ---------------------------------------------------------------------------------------------------------

    def waits_until(self, now: Instant) -> Instant | None:
        """The end of the pause before the next rollback, or of the wait for lost participants; None: neither runs."""
        if self._need_since is None:
            return None
        takeover_ns = self._ledger.policy.takeover_after_ns
        ends = [Instant(since + takeover_ns) for since in self._absent_since.values()]
        until = max([crash_loops.rollback_not_before(self._context), *ends])
        return until if until > now else None

    def next_instant(self) -> Iterator[Instant]:
        """Yield the instants at which this component needs a timer."""
        yield from self.restoring.next_instant()
        if self._need_since is None:
            return
        yield self.points.retry_at
        yield crash_loops.rollback_not_before(self._context)
        takeover_ns = self._ledger.policy.takeover_after_ns
        if takeover_ns:
            for since in self._absent_since.values():
                yield Instant(since + takeover_ns)


def _by_target(moves: Mapping[str, str]) -> dict[str, tuple[str, ...]]:
    """Participant -> agents that move to it."""
    targets = sorted(set(moves.values()))
    return {name: tuple(sorted(agent for agent, to in moves.items() if to == name)) for name in targets}
