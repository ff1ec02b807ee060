"""The store's garbage collector: a mark and sweep that deletes what no retained epoch needs.

One round:

1. List the store.
2. Wait for the epochs that had started by then. Each listed object was written for one of them, or for an earlier one.
3. Choose the epochs to keep (`coordinator.retention`, `coordinator.leader.needed_epochs`), and mark their objects.
4. Retire the others with one ledger entry.
5. Delete their manifests, then the other unmarked objects. Rewrite packs (files of many chunks) that are mostly dead.

After step 4 the garbage can never be referenced again (invariant I15). A later epoch references only objects of a
kept epoch, or new ones, whose keys differ because their bytes include the epoch number. A delete may therefore arrive
arbitrarily late, even from a deposed leader.

Rounds never block epochs, and persist no progress: after a crash, the next round finds the same garbage. Only
repacking writes to the store, so a round can free a full disk.

The turn history needs no marking. A separate job compacts it (`protocol.history.compaction`) every few epochs, and
before each round that an operator requests.
"""

from __future__ import annotations

from collections import deque
from itertools import groupby
from typing import TYPE_CHECKING, Any, Final

import msgspec

from coordinator.leader.collector_jobs import Delete, Failed, Garbage, Job, Listed, ListStore, Mark, Repack
from coordinator.leader.events import CollectRequested, JobEnded, ReadmitRequested, RetentionChanged, RoundEnded, RunJob
from coordinator.leader.needed_epochs import held
from coordinator.ledger.commands import RetainCommand, RetireCommand
from coordinator.ledger.records import COMMITTED, SEALED, STARTED
from coordinator.retention import Retention, wanted
from protocol.epochs.digests import epoch_of_key, manifest_key, pack_key
from protocol.history.compaction import CompactionJob
from protocol.ids import Instant
from protocol.limits import COLLECTOR_JOBS_MAX, RETIRED_SPANS_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from coordinator.leader.context import LeaderContext
    from coordinator.ledger import Result

_SECOND: Final = 1_000_000_000
COMPACT_EVERY = 8
"""Epochs between history compactions. Each epoch adds a history segment per busy participant."""
COMPACT_DELAY_NS = 2 * _SECOND
"""Minimum time between compactions. Callers can trigger fifty epochs a second, and merging in bulk is cheaper."""
_DELETE_BATCH: Final = 32
_COOLDOWN_FACTOR: Final = 10
"""The cooldown after a round, as a multiple of the time spent marking."""
UNCOLLECTED_MAX: Final = 1_000
"""More epochs than this since the last round means that the collector is not keeping up."""
_AUTOMATIC: Final = CollectRequested(request="")


class Pace(msgspec.Struct, frozen=True, kw_only=True):
    """The schedule of automatic rounds. Delays count from the end of the last round."""

    epochs: int = 8
    """A round is due after this many epochs, or a quarter of the number retained if that is more."""
    pause_ns: int = _SECOND
    """The minimum delay."""
    retry_ns: int = 5 * _SECOND
    """The delay while rounds or epochs are failing, since the disk may be full."""
    period_ns: int = 600 * _SECOND
    """The maximum delay, unless the cluster is idle."""
    empty_rounds: int = 2
    """The cluster is idle once this many rounds have found nothing, with no change since the first one started.
    A single round could miss a delayed write."""
    by_itself: bool = True
    """If false, rounds run only on request."""


class _Round(msgspec.Struct, kw_only=True):
    """The progress of the current round."""

    asked: CollectRequested
    listed: Listed | None = None
    """Set while it waits for epochs."""
    through: int = 0
    """The newest epoch when the listing finished."""
    marking_since: int = 0
    retire: RetireCommand | None = None
    retiring: list[int] = msgspec.field(default_factory=list)
    """The epochs to retire."""
    held: dict[int, str] = msgspec.field(default_factory=dict)
    """Epochs that outlive the retention rules because they are still needed -> the reason."""
    garbage: Garbage = msgspec.field(default_factory=lambda: Garbage({}, ()))
    stages: deque[deque[Job]] = msgspec.field(default_factory=deque)
    """A stage begins when the one before it is done."""
    running: set[int] = msgspec.field(default_factory=set)
    failures: list[str] = msgspec.field(default_factory=list)


class Collector:
    """Schedules and runs collection rounds. Part of `Leader`; active only while it leads.

    Args:
        context: State shared by the leader's components.
        pace: The schedule. None disables collection.
        stuck: Whether a sealed epoch cannot store its manifest.
        restoring: The target epoch of a restore that is not in the ledger yet.

    Attributes:
        last_error: The last round's error, or "".
        bases: Session -> the oldest epoch that it still builds on (`Heartbeat.base`).
    """

    def __init__(
        self, context: LeaderContext, pace: Pace | None, stuck: Callable[[], bool], restoring: Callable[[], int | None]
    ) -> None:
        self._restoring = restoring
        self._context = context
        self._pace = pace
        self._stuck = stuck
        self._round: _Round | None = None
        self._requests: deque[CollectRequested] = deque()
        self._jobs = 0
        self._through = 0
        """The newest epoch that the last round covered."""
        self._kept = 0
        self._cooldown_ns = 0
        self._ended_at = 0
        self._soon = False
        self._seen: object = None
        """`_fingerprint` when the last round began."""
        self._empty_rounds = 0
        """Consecutive rounds since that value changed that found no garbage."""
        self.last_error = ""
        self.bases: dict[int, int] = {}
        self._compaction_job = 0
        """The job number of the running history compaction, or 0."""
        self._compacted_through = 0
        """The newest committed epoch when compaction was last considered."""
        self._next_compaction_at = 0
        """The earliest instant for the next compaction."""
        self._had_history = False
        self._compacted_for: CollectRequested | None = None
        self._compaction_error = ""
        """The last compaction's error; empty if there is none."""

    def begin(self, now: Instant) -> None:
        """Reset for a new term, once this leader's `LeadCommand` is applied."""
        state = self._context.ledger.state
        self._through = state.collected_through
        self._kept = state.retention_in_force.keep_last
        # Start with a cooldown, because a new leader is busy reconnecting participants.
        self._ended_at = now
        self._cooldown_ns = self._pace.retry_ns if self._pace else 0
        self.last_error = ""
        # The previous leader may have stopped in the middle of a round, or just after the rules changed.
        self._soon = state.retention is not None
        self._seen = None
        self._compaction_job = 0
        self._compacted_through = state.committed

    def end(self) -> None:
        """Reject pending requests after losing leadership. Running jobs are harmless and may finish."""
        for asked in (*self._requests, *([self._round.asked] if self._round else ())):
            if asked.request:
                self._context.refuse(asked.request, "not-leader", "leadership was lost; the next leader will continue")
        self._requests.clear()
        self._round = None
        self.bases.clear()

    @property
    def behind(self) -> bool:
        """Whether a round runs, or enough epochs have ended for the next one."""
        state = self._context.ledger.state
        if self._pace is None or state.retention_in_force.keep_all:
            return False
        return self._round is not None or state.ended_through - self._through >= max(self._pace.epochs, self._kept // 4)

    @property
    def is_backlogged(self) -> bool:
        """Whether epochs pile up in the store: rounds fail or do not keep up, or the rules keep all epochs."""
        uncollected = self._context.ledger.state.ended_through - self._through
        return bool(self.last_error) or uncollected > max(UNCOLLECTED_MAX, self._kept // 2)

    # --- events -------------------------------------------------------------------------------------------------------

    def _change_rules(self, event: RetentionChanged) -> None:
        context = self._context
        if context.proposals.busy("retain"):
            context.refuse(event.request, "busy", "another retention change is in progress; try again")
        else:
            context.propose(("retain",), RetainCommand(rules=event.rules), request=event.request)

    def _readmit(self, event: ReadmitRequested) -> None:
        context = self._context
        round_ = self._round
        if context.proposals.busy("readmit") or context.proposals.busy("retire") or (round_ and round_.stages):
            context.refuse(event.request, "busy", "the store is being cleaned; try again")
            return
        context.propose(("readmit",), event.command, request=event.request)
        if round_ is not None:
            self._start(round_.asked)  # it may have chosen this epoch's objects as garbage

    def collect_soon(self) -> None:
        """Schedule a round soon, because fewer epochs may need to be kept."""
        self._soon = True

    def requested(self, event: CollectRequested | RetentionChanged | ReadmitRequested) -> None:
        """Handle an operator's request to change retention, readmit a retired epoch, or queue a round."""
        if isinstance(event, ReadmitRequested):
            self._readmit(event)
        elif not isinstance(event, CollectRequested):
            self._change_rules(event)
        elif self._pace is None or not (event.dry_run or self._context.ledger.state.collects):
            self._context.refuse(
                event.request, "retention-off", "this cluster keeps all epochs until it is given rules"
            )
        else:
            self._requests.append(event)

    def job_ended(self, event: JobEnded, now: Instant) -> None:
        """Advance the round with the outcome of a job."""
        round_ = self._round
        outcome = event.outcome
        if event.number == self._compaction_job:
            self._compaction_job = 0
            self._compaction_error = outcome.cause if isinstance(outcome, Failed) else ""
        if round_ is None or event.number not in round_.running:
            return
        round_.running.remove(event.number)
        if isinstance(outcome, Listed):
            round_.listed = outcome
            round_.through = self._context.ledger.state.epoch
            return
        if round_.retire is not None and not round_.stages:
            self._cooldown_ns = _COOLDOWN_FACTOR * (now - round_.marking_since)
        if isinstance(outcome, Garbage):
            self._marked(round_, outcome, now)
            return
        if isinstance(outcome, Failed):
            round_.failures.append(outcome.cause)
        self._sweep(round_, now)

    def retired(self, result: Result, now: Instant) -> None:
        """Start sweeping once the ledger has retired the epochs. If it refused, restart the round."""
        round_ = self._round
        assert round_ is not None
        if not result["ok"]:
            self._start(round_.asked)
            return
        # Manifests go first, so that no listed epoch lacks its objects.
        manifests = [key for key in round_.garbage.sizes if epoch_of_key(key)]
        others = [key for key in round_.garbage.sizes if not epoch_of_key(key)]
        round_.stages.extend((_deletes(manifests), _deletes(others), deque(round_.garbage.repacks)))
        round_.stages.append(_deletes(list(round_.garbage.reminders)))
        self._sweep(round_, now)

    # --- reconciliation -----------------------------------------------------------------------------------------------

    def reconcile(self, now: Instant) -> None:
        """Advance the current round, or start one if it is due."""
        round_ = self._round
        if self._context.proposals.busy("readmit"):
            return
        if round_ is not None and round_.listed is not None and not self._uploads_pending(round_.through):
            listed = round_.listed
            round_.listed = None
            self._mark(round_, listed, now)
        self._compact_history(now)
        if self._round is None:
            if self._requests:
                if not self._compaction_job:
                    self._start(self._requests.popleft())
            elif any(due <= now for due in self.next_instant()):
                if self._is_idle():
                    self._ended_at = now
                else:
                    self._start(_AUTOMATIC)

    def _is_idle(self) -> bool:
        """Whether a round would find nothing. Retention ignores the current time, so waiting creates no garbage."""
        assert self._pace is not None, "a round is due"
        urged = self._soon or self._stuck() or self._context.ledger.state.failures
        return not urged and self._empty_rounds >= self._pace.empty_rounds and self._seen == self._fingerprint()

    def _fingerprint(self) -> object:
        """Return a fingerprint of the state whose changes can create garbage."""
        ledger = self._context.ledger
        state = ledger.state
        holds = held(ledger, self.bases)
        return state.epoch, state.ended_through, state.incarnation, state.suspended, set(holds), self._restoring()

    def _compact_history(self, now: Instant) -> None:
        ledger = self._context.ledger
        committed = ledger.state.committed
        keep_ns = ledger.policy.keep_history_ns
        self._had_history |= bool(keep_ns)
        if self._compaction_job or self._pace is None:
            return
        asked = self._requests[0] if self._requests and self._round is None else None
        thorough = asked is not None and asked is not self._compacted_for and not asked.dry_run
        # Based on epoch numbers, so that it also triggers for programs that take only a few epochs per run.
        due = self._had_history and committed // COMPACT_EVERY > self._compacted_through // COMPACT_EVERY
        self._compacted_through = committed
        if thorough or (due and self._pace.by_itself and now >= self._next_compaction_at):
            self._compaction_job = self._jobs = self._jobs + 1
            self._compacted_for = asked
            self._next_compaction_at = now + COMPACT_DELAY_NS
            newest = ledger.state.epochs.get(committed)
            job = CompactionJob(
                now_us=0 if newest is None else newest.started_at // 1000,
                keep_us=keep_ns // 1000,
                links=ledger.lineage.ancestry.links(),
                epoch=ledger.lineage.recovery_epoch,
                thorough=thorough,
            )
            self._context.out.append(RunJob(number=self._jobs, job=job))

    def next_instant(self) -> Iterator[Instant]:
        """When the next round is due."""
        pace = self._pace
        state = self._context.ledger.state
        if (
            pace is None
            or not pace.by_itself
            or self._round is not None
            or self._requests
            or not state.epoch
            or state.retention_in_force.keep_all
        ):
            return
        wait = pace.retry_ns if self.last_error or state.failures or self._stuck() else pace.period_ns
        if not self.last_error and (self._soon or self.behind):
            wait = pace.pause_ns
        yield Instant(self._ended_at + min(pace.period_ns, max(wait, self._cooldown_ns)))

    # --- a round ------------------------------------------------------------------------------------------------------

    def _start(self, asked: CollectRequested) -> None:
        self._round = _Round(asked=asked)
        if (grounds := self._fingerprint()) != self._seen:
            self._seen = grounds
            self._empty_rounds = 0
        self._soon = self._soon and asked.dry_run
        self._run(self._round, ListStore())

    def _run(self, round_: _Round, job: Job) -> None:
        self._jobs += 1
        round_.running.add(self._jobs)
        self._context.out.append(RunJob(number=self._jobs, job=job))

    def _uploads_pending(self, through: int) -> bool:
        """Whether marking must wait for an open epoch. A stuck sealed one is skipped: it may need the disk space."""
        states = {record.state for record in self._context.ledger.epochs.open() if record.epoch <= through}
        return STARTED in states or (SEALED in states and not self._stuck())

    def _mark(self, round_: _Round, listed: Listed, now: Instant) -> None:
        ledger = self._context.ledger
        asked = round_.asked
        state = ledger.state
        rules = asked.rules or state.retention_in_force
        if refusal := self._choose(round_, rules, listed):
            self._round = None
            self._context.refuse(asked.request, "still-kept", refusal)
            return
        retiring = frozenset(round_.retiring)
        kept = [record for record in ledger.retirement.kept() if record.epoch not in retiring]
        sealed = [record for record in ledger.epochs.open() if record.state == SEALED]
        reported = [member.snapshot for record in sealed for member in record.members.values()]
        round_.marking_since = now
        self._kept = len(kept)
        job = Mark(
            listed=listed.sizes,
            thorough=asked.thorough,
            through=round_.through,
            kept={record.epoch: record.manifest for record in kept},
            started_at={record.epoch: record.started_at for record in kept},
            retired=retiring.union(
                asked.give_up - state.epochs.keys(),
                (number for number, record in state.epochs.items() if record.retired),
            ),
            uncommitted=frozenset(number for number, record in state.epochs.items() if record.state != COMMITTED),
            skipped=state.skipped,
            snapshots=(*(part.snapshot for part in state.suspended), *reported),
            unfinished=any(record.epoch <= round_.through for record in sealed),
            rules=rules,
        )
        self._run(round_, job)

    def _choose(self, round_: _Round, rules: Retention, listed: Listed) -> str:
        """Choose the epochs to retire. Return "", or why an epoch that the operator named cannot be retired."""
        ledger = self._context.ledger
        give_up = round_.asked.give_up
        self.bases = {member.session: self.bases.get(member.session, 0) for member in ledger.state.topology.members}
        started_at = {record.epoch: record.started_at for record in ledger.retirement.kept()}
        holds = held(ledger, self.bases, given_up=give_up)
        if restored := self._restoring():
            holds[restored] = "it is being restored"
        for epoch in give_up:
            forgotten = 0 < epoch <= round_.through and epoch not in ledger.state.epochs
            if epoch in holds or not (epoch in started_at or (forgotten and manifest_key(epoch) in listed.sizes)):
                return f"epoch {epoch} cannot be given up: {holds.get(epoch, 'it is not a retained epoch')}"
        candidates = {epoch: at for epoch, at in started_at.items() if epoch not in give_up}
        stay = wanted(rules, candidates, ledger.retirement.taken_for_reading())
        round_.held = {epoch: holds[epoch] for epoch in started_at if epoch in holds and epoch not in stay}
        # The objects of later epochs are not in the listing, so these epochs are left to the next round.
        stay.update(holds, (epoch for epoch in started_at if epoch > round_.through))
        spans = [list(span) for stays, span in groupby(started_at, stay.__contains__) if not stays][:RETIRED_SPANS_MAX]
        round_.retiring = [epoch for span in spans for epoch in span]
        round_.retire = RetireCommand(
            incarnation=ledger.state.incarnation,
            rules=rules,
            epochs=tuple((span[0], span[-1]) for span in spans),
            through=round_.through,
        )
        return ""

    def _marked(self, round_: _Round, garbage: Garbage, now: Instant) -> None:
        # The listing may have missed a manifest. It must still be deleted before its objects are.
        unlisted = dict.fromkeys(map(manifest_key, round_.retiring), 0)
        round_.garbage = Garbage({**unlisted, **garbage.sizes}, garbage.repacks, garbage.reminders)
        if round_.asked.dry_run or not (round_.retiring or garbage.sizes or garbage.repacks or garbage.reminders):
            self._finish(round_, now)
        else:
            assert round_.retire is not None
            self._context.propose(("retire",), round_.retire)

    def _sweep(self, round_: _Round, now: Instant) -> None:
        stages = round_.stages
        while stages and not (stages[0] or round_.running or round_.failures):
            stages.popleft()
        is_repacking = stages and stages[0] and isinstance(stages[0][0], Repack)
        concurrency = 1 if is_repacking else COLLECTOR_JOBS_MAX  # a repack has its whole pack in memory
        # One bad object does not block the rest of its stage. Many failures mean that the store is down.
        while stages and stages[0] and len(round_.running) < concurrency and len(round_.failures) < COLLECTOR_JOBS_MAX:
            self._run(round_, stages[0].popleft())
        if not round_.running:
            self._finish(round_, now)

    def _finish(self, round_: _Round, now: Instant) -> None:
        self._round = None
        failure = next(iter(round_.failures), "")
        result = {"ok": False, "code": "not-collected", "sentence": failure} if failure else report(round_, self._kept)
        if not round_.asked.dry_run:
            self._context.out.append(RoundEnded(result=result, again=bool(failure and self.last_error)))
            self.last_error = failure
            self._ended_at = now
            self._through = round_.through
            self._empty_rounds = (
                0 if failure or round_.garbage.sizes or round_.garbage.repacks else self._empty_rounds + 1
            )
        if round_.asked.request:
            if self._compaction_error and round_.asked is self._compacted_for and not failure:
                sentence = f"old epochs were removed, but compacting the history failed: {self._compaction_error}"
                result = {"ok": False, "code": "not-collected", "sentence": sentence}
            self._context.answer(round_.asked.request, **result)


def _deletes(keys: list[str]) -> deque[Job]:
    return deque(Delete(tuple(keys[at : at + _DELETE_BATCH])) for at in range(0, len(keys), _DELETE_BATCH))


def report(round_: _Round, kept: int) -> dict[str, Any]:
    """What a round of the collector has removed, or would remove."""
    garbage = round_.garbage
    return {
        "ok": True,  # always
        "dry_run": round_.asked.dry_run,  # whether nothing was changed
        "epochs": sorted(filter(None, map(epoch_of_key, garbage.sizes))),  # the deleted epochs
        "objects": dict(garbage.sizes),  # key -> bytes, for each deleted object
        "repacked": {pack_key(job.pack): job.frees for job in garbage.repacks},  # key -> bytes freed in that pack
        "freed_bytes": sum(garbage.sizes.values()) + sum(job.frees for job in garbage.repacks),  # in total
        "kept": kept,  # how many epochs can still be restored
        "held": {str(epoch): why for epoch, why in round_.held.items()},  # epoch that no rule keeps -> why it stays
    }
