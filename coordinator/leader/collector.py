"""Removes from the store what no kept epoch needs.

One round:

1. List the store.
2. Wait for the epochs that had started by then. Each listed object was written for one of them, or for an earlier one.
3. Choose the epochs that stay (`coordinator.retention`, `coordinator.leader.needed_epochs`), and mark all that they name.
4. Retire the others with one entry in the ledger.
5. Delete their manifests, then the other listed objects without a mark. Repack packs that are mostly dead.

After step 4 nobody can name that garbage again (I15). A later epoch names only what a held epoch names, or objects of its own.
These have new keys, because their bytes hold the epoch's number. So a delete may arrive any time later, even from a deposed leader.

No epoch waits for a round. A round keeps no notes: after a crash the next one finds the same garbage. Only repacking writes to the
store, so a round frees a full disk.

The history needs no marks, so a job of its own tidies it (`protocol.history.tidy`): after every few epochs, and ahead of each
round that somebody asks for.
"""

from __future__ import annotations

from collections import deque
from itertools import groupby
from typing import TYPE_CHECKING, Any, Final

import msgspec

from coordinator.leader.collector_jobs import Delete, Failed, Garbage, Job, Listed, ListStore, Mark
from coordinator.leader.events import CollectRequested, ReadmitRequested, RoundEnded, RunJob
from coordinator.leader.needed_epochs import held
from coordinator.ledger.commands import RetainCommand, RetireCommand
from coordinator.ledger.records import COMMITTED, SEALED, STARTED
from coordinator.retention import wanted
from protocol.epochs.digests import epoch_of_key, manifest_key, pack_key
from protocol.history.tidy import Tidy
from protocol.ids import Instant
from protocol.limits import COLLECTOR_JOBS_MAX, RETIRED_SPANS_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from coordinator.leader.context import LeaderContext
    from coordinator.leader.events import JobEnded, RetentionChanged
    from coordinator.ledger import Result
    from coordinator.retention import Retention

_SECOND: Final = 1_000_000_000
TIDIED_EVERY = 8
"""Epochs. Each has left a segment of history for each busy participant."""
TIDY_PAUSE_NS = 2 * _SECOND
"""Epochs for callers come fifty times a second. Their segments cost less if many are merged at once."""
_DELETED_AT_ONCE: Final = 32
_REST_FACTOR: Final = 10
"""The collector rests so many times as long as it has marked."""
UNCOLLECTED_MAX: Final = 1_000
"""With more epochs than this since the last round, the store grows faster than it is cleared."""
_BY_ITSELF: Final = CollectRequested(request="")


class Pace(msgspec.Struct, frozen=True, kw_only=True):
    """When rounds begin by themselves. The times count from the end of the last round."""

    epochs: int = 8
    """After so many epochs, or after a quarter of as many as are kept, if that is more."""
    pause_ns: int = _SECOND
    """Never sooner."""
    retry_ns: int = 5 * _SECOND
    """While rounds or epochs fail: the disk may be full."""
    period_ns: int = 600 * _SECOND
    """Never later, unless the cluster is at rest."""
    vain_rounds: int = 2
    """It is at rest when so many rounds have found nothing, and nothing has changed since the first of them began. One would
    miss an object whose put was late."""
    by_itself: bool = True
    """False: only on request."""


class _Round(msgspec.Struct, kw_only=True):
    asked: CollectRequested
    listed: Listed | None = None
    """Set while it waits for epochs."""
    through: int = 0
    marking_since: int = 0
    retire: RetireCommand | None = None
    going: list[int] = msgspec.field(default_factory=list)
    held: dict[int, str] = msgspec.field(default_factory=dict)
    garbage: Garbage = msgspec.field(default_factory=lambda: Garbage({}, ()))
    stages: deque[deque[Job]] = msgspec.field(default_factory=deque)
    """A stage begins when the one before it is done."""
    running: set[int] = msgspec.field(default_factory=set)
    failures: list[str] = msgspec.field(default_factory=list)


class Collector:
    """Part of `Leader`; acts only while it leads.

    Args:
        context: The leader's.
        pace: None: the driver runs no jobs, and nothing is collected.
        stuck: Whether a sealed epoch cannot store its manifest.
        restoring: The epoch of a restore that the ledger does not know yet.

    Attributes:
        trouble: Why the last round failed; "": it did not.
        bases: Session -> its `Heartbeat.base`.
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
        self._jobs = self._through = self._kept = self._rest_ns = self._ended_at = 0
        self._soon = False
        self._seen: object = None
        """`_grounds` when the last round began."""
        self._vain = 0
        """Rounds in a row that began with these, and have found nothing."""
        self.trouble = ""
        self.bases: dict[int, int] = {}
        self._tidying = self._tidied_through = self._tidies_from = 0
        """The job that tidies the history, the newest epoch at the last look, and the earliest time for the next."""
        self._had_history = False
        self._tidied_for: CollectRequested | None = None
        self._untidy = ""
        """Why the last such job failed."""

    def begin(self, now: Instant) -> None:
        """This leader's own entry is applied."""
        state = self._context.ledger.state
        self._through, self._kept = state.collected_through, state.retention_in_force.keep_last
        # It rests at first, because a new leader has participants to bring back.
        self._ended_at, self._rest_ns, self.trouble = now, self._pace.retry_ns if self._pace else 0, ""
        # The last leader may have ended in the middle of a round, or just after a change of the rules.
        self._soon, self._seen = state.retention is not None, None
        self._tidying, self._tidied_through = 0, state.committed

    def end(self) -> None:
        """Leadership is over. Jobs that run do no harm."""
        for asked in (*self._requests, *([self._round.asked] if self._round else ())):
            if asked.request:
                self._context.refuse(asked.request, "not-leader", "leadership was lost; the next leader goes on")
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
    def swamped(self) -> bool:
        """Whether epochs pile up in the store: rounds fail or do not keep up, or the rules keep all epochs."""
        uncollected = self._context.ledger.state.ended_through - self._through
        return bool(self.trouble) or uncollected > max(UNCOLLECTED_MAX, self._kept // 2)

    # --- events -------------------------------------------------------------------------------------------------------

    def _change_rules(self, event: RetentionChanged) -> None:
        context = self._context
        if context.proposals.busy("retain"):
            context.refuse(event.request, "busy", "another change of retention is on its way")
        else:
            context.propose(("retain",), RetainCommand(rules=event.rules), request=event.request)

    def _readmit(self, event: ReadmitRequested) -> None:
        context, round_ = self._context, self._round
        if context.proposals.busy("readmit") or context.proposals.busy("retire") or (round_ and round_.stages):
            context.refuse(event.request, "busy", "the store is being cleaned; try again")
            return
        context.propose(("readmit",), event.command, request=event.request)
        if round_ is not None:
            self._start(round_.asked)  # it may have chosen this epoch's objects as garbage

    def look_soon(self) -> None:
        """Fewer epochs may be kept now."""
        self._soon = True

    def requested(self, event: CollectRequested | RetentionChanged | ReadmitRequested) -> None:
        """An operator sets the rules, has an epoch kept again, or asks for a round, which begins after the one that runs."""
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
        """A job has its outcome."""
        round_, outcome = self._round, event.outcome
        if event.number == self._tidying:
            self._tidying, self._untidy = 0, outcome.cause if isinstance(outcome, Failed) else ""
        if round_ is None or event.number not in round_.running:
            return
        round_.running.remove(event.number)
        if isinstance(outcome, Listed):
            round_.listed, round_.through = outcome, self._context.ledger.state.epoch
            return
        if round_.retire is not None and not round_.stages:
            self._rest_ns = _REST_FACTOR * (now - round_.marking_since)
        if isinstance(outcome, Garbage):
            self._marked(round_, outcome, now)
            return
        if isinstance(outcome, Failed):
            round_.failures.append(outcome.cause)
        self._sweep(round_, now)

    def retired(self, result: Result, now: Instant) -> None:
        """The ledger has judged the round's entry."""
        round_ = self._round
        assert round_ is not None
        if not result["ok"]:
            self._start(round_.asked)
            return
        # Manifests go first, so that no listed epoch lacks its objects.
        manifests = [key for key in round_.garbage.sizes if epoch_of_key(key)]
        others = [key for key in round_.garbage.sizes if not epoch_of_key(key)]
        round_.stages.extend((_deletes(manifests), _deletes(others), deque(round_.garbage.repacks)))
        self._sweep(round_, now)

    # --- the level ----------------------------------------------------------------------------------------------------

    def keep(self, now: Instant) -> None:
        """Do what is missing."""
        round_ = self._round
        if self._context.proposals.busy("readmit"):
            return
        if round_ is not None and round_.listed is not None and not self._uploads_go_on(round_.through):
            listed, round_.listed = round_.listed, None
            self._mark(round_, listed, now)
        self._tidy(now)
        if self._round is None:
            if self._requests:
                if not self._tidying:
                    self._start(self._requests.popleft())
            elif any(due <= now for due in self.next_instant()):
                if self._at_rest():
                    self._ended_at = now
                else:
                    self._start(_BY_ITSELF)

    def _at_rest(self) -> bool:
        """Whether a round would find nothing. The rules do not go by the present time, so waiting alone makes no garbage."""
        assert self._pace is not None, "a round is due"
        urged = self._soon or self._stuck() or self._context.ledger.state.failures
        return not urged and self._vain >= self._pace.vain_rounds and self._seen == self._grounds()

    def _grounds(self) -> object:
        """What makes garbage when it changes."""
        ledger = self._context.ledger
        state, holds = ledger.state, held(ledger, self.bases)
        return state.epoch, state.ended_through, state.incarnation, state.suspended, set(holds), self._restoring()

    def _tidy(self, now: Instant) -> None:
        ledger = self._context.ledger
        committed, keep_ns = ledger.state.committed, ledger.policy.keep_history_ns
        self._had_history |= bool(keep_ns)
        if self._tidying or self._pace is None:
            return
        asked = self._requests[0] if self._requests and self._round is None else None
        thorough = asked is not None and asked is not self._tidied_for and not asked.dry_run
        # By the numbers of epochs, so that it also happens to a program that only ever takes a few.
        due = self._had_history and committed // TIDIED_EVERY > self._tidied_through // TIDIED_EVERY
        self._tidied_through = committed
        if thorough or (due and self._pace.by_itself and now >= self._tidies_from):
            self._tidying = self._jobs = self._jobs + 1
            self._tidied_for, self._tidies_from = asked, now + TIDY_PAUSE_NS
            newest = ledger.state.epochs.get(committed)
            job = Tidy(
                now_us=0 if newest is None else newest.started_at // 1000,
                keep_us=keep_ns // 1000,
                links=ledger.lineage.ancestry.links(),
                epoch=ledger.lineage.recovery_epoch,
                thorough=thorough,
            )
            self._context.out.append(RunJob(number=self._jobs, job=job))

    def next_instant(self) -> Iterator[Instant]:
        """When the next round is due."""
        pace, state = self._pace, self._context.ledger.state
        if (
            pace is None
            or not pace.by_itself
            or self._round is not None
            or self._requests
            or not state.epoch
            or state.retention_in_force.keep_all
        ):
            return
        wait = pace.retry_ns if self.trouble or state.failures or self._stuck() else pace.period_ns
        if not self.trouble and (self._soon or self.behind):
            wait = pace.pause_ns
        yield Instant(self._ended_at + min(pace.period_ns, max(wait, self._rest_ns)))

    # --- a round ------------------------------------------------------------------------------------------------------

    def _start(self, asked: CollectRequested) -> None:
        self._round = _Round(asked=asked)
        if (grounds := self._grounds()) != self._seen:
            self._seen, self._vain = grounds, 0
        self._soon = self._soon and asked.dry_run
        self._run(self._round, ListStore())

    def _run(self, round_: _Round, job: Job) -> None:
        self._jobs += 1
        round_.running.add(self._jobs)
        self._context.out.append(RunJob(number=self._jobs, job=job))

    def _uploads_go_on(self, through: int) -> bool:
        """Whether to wait for an epoch. A sealed one that is stuck may itself wait for room."""
        states = {record.state for record in self._context.ledger.epochs.open() if record.epoch <= through}
        return STARTED in states or (SEALED in states and not self._stuck())

    def _mark(self, round_: _Round, listed: Listed, now: Instant) -> None:
        ledger, asked = self._context.ledger, round_.asked
        state = ledger.state
        rules = asked.rules or state.retention_in_force
        if refusal := self._choose(round_, rules, listed):
            self._round = None
            self._context.refuse(asked.request, "still-kept", refusal)
            return
        going = frozenset(round_.going)
        kept = [record for record in ledger.retirement.kept() if record.epoch not in going]
        sealed = [record for record in ledger.epochs.open() if record.state == SEALED]
        reported = [member.snapshot for record in sealed for member in record.members.values()]
        round_.marking_since, self._kept = now, len(kept)
        job = Mark(
            listed=listed.sizes,
            thorough=asked.thorough,
            through=round_.through,
            kept={record.epoch: record.manifest for record in kept},
            started_at={record.epoch: record.started_at for record in kept},
            retired=going.union(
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
        """Choose the epochs that go. Returns why one that the operator gives up cannot go, or ""."""
        ledger, give_up = self._context.ledger, round_.asked.give_up
        self.bases = {each.session: self.bases.get(each.session, 0) for each in ledger.state.topology.members}
        started_at = {record.epoch: record.started_at for record in ledger.retirement.kept()}
        holds = held(ledger, self.bases, given_up=give_up)
        if restored := self._restoring():
            holds[restored] = "it is being restored"
        for epoch in give_up:
            forgotten = 0 < epoch <= round_.through and epoch not in ledger.state.epochs
            if epoch in holds or not (epoch in started_at or (forgotten and manifest_key(epoch) in listed.sizes)):
                return f"epoch {epoch} cannot be given up: {holds.get(epoch, 'it is no kept epoch')}"
        stay = wanted(rules, {epoch: at for epoch, at in started_at.items() if epoch not in give_up})
        round_.held = {epoch: holds[epoch] for epoch in started_at if epoch in holds and epoch not in stay}
        # The objects of later epochs are not in the listing, so these epochs are left to the next round.
        stay.update(holds, (epoch for epoch in started_at if epoch > round_.through))
        spans = [list(span) for stays, span in groupby(started_at, stay.__contains__) if not stays][:RETIRED_SPANS_MAX]
        round_.going = [epoch for span in spans for epoch in span]
        round_.retire = RetireCommand(
            incarnation=ledger.state.incarnation,
            rules=rules,
            epochs=tuple((span[0], span[-1]) for span in spans),
            through=round_.through,
        )
        return ""

    def _marked(self, round_: _Round, garbage: Garbage, now: Instant) -> None:
        # A listing may lack a manifest. It must go all the same, before its objects do.
        unlisted = dict.fromkeys(map(manifest_key, round_.going), 0)
        round_.garbage = Garbage({**unlisted, **garbage.sizes}, garbage.repacks)
        if round_.asked.dry_run or not (round_.going or garbage.sizes or garbage.repacks):
            self._finish(round_, now)
        else:
            assert round_.retire is not None
            self._context.propose(("retire",), round_.retire)

    def _sweep(self, round_: _Round, now: Instant) -> None:
        stages = round_.stages
        while stages and not (stages[0] or round_.running or round_.failures):
            stages.popleft()
        at_once = 1 if len(stages) == 1 else COLLECTOR_JOBS_MAX  # a repack has its whole pack in memory
        # One bad object does not keep the rest of its stage. Many failures mean that the store is down.
        while stages and stages[0] and len(round_.running) < at_once and len(round_.failures) < COLLECTOR_JOBS_MAX:
            self._run(round_, stages[0].popleft())
        if not round_.running:
            self._finish(round_, now)

    def _finish(self, round_: _Round, now: Instant) -> None:
        self._round = None
        failure = next(iter(round_.failures), "")
        result = {"ok": False, "code": "not-collected", "sentence": failure} if failure else report(round_, self._kept)
        if not round_.asked.dry_run:
            self._context.out.append(RoundEnded(result=result, again=bool(failure and self.trouble)))
            self.trouble, self._ended_at, self._through = failure, now, round_.through
            self._vain = 0 if failure or round_.garbage.sizes or round_.garbage.repacks else self._vain + 1
        if round_.asked.request:
            if self._untidy and round_.asked is self._tidied_for and not failure:
                sentence = f"old epochs are removed, but the history is not tidied: {self._untidy}"
                result = {"ok": False, "code": "not-collected", "sentence": sentence}
            self._context.answer(round_.asked.request, **result)


def _deletes(keys: list[str]) -> deque[Job]:
    return deque(Delete(tuple(keys[at : at + _DELETED_AT_ONCE])) for at in range(0, len(keys), _DELETED_AT_ONCE))


def report(round_: _Round, kept: int) -> dict[str, Any]:
    """What a round of the collector has removed, or would remove."""
    garbage = round_.garbage
    return {
        "ok": True,  # always
        "dry_run": round_.asked.dry_run,  # whether nothing was changed
        "epochs": sorted(filter(None, map(epoch_of_key, garbage.sizes))),  # that go
        "objects": dict(garbage.sizes),  # key -> bytes, of all that is deleted
        "repacked": {pack_key(job.pack): job.frees for job in garbage.repacks},  # key -> bytes that the pack loses
        "freed_bytes": sum(garbage.sizes.values()) + sum(job.frees for job in garbage.repacks),  # by both
        "kept": kept,  # how many epochs can still be restored
        "held": {str(epoch): why for epoch, why in round_.held.items()},  # epoch that no rule keeps -> why it stays
    }
