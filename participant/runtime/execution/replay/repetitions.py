"""Collects the evidence for `participant.agents.replay.before_commit`, and acts on its verdict."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, cast

from msgspec.structs import replace

from participant.agents.replay import before_commit
from participant.agents.replay.before_commit import BeforeCommit, Repetition, SideEffect
from participant.agents.replay.history import Standing
from participant.agents.steps.identity import Identity, Match, compare, decode_identity
from participant.agents.steps.rules import AskCall, Call, StepCall, outcome_of
from participant.effects.entries import Kind, took_effect
from participant.legacy.standing import has_old_records
from participant.runtime.execution.replay.identities import identify_again
from participant.state.held import has_changed
from protocol import checks
from protocol.calls import CALL, decode_note
from protocol.errors import LocalProtocolError

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable, Coroutine, Iterator

    from participant.runtime.execution.replay.operation import Operation
    from participant.runtime.execution.replay.records import RunRecords
    from participant.runtime.execution.replay.run import HandlerRun
    from participant.runtime.execution.replay.state import RunState
    from protocol.epochs.journal import FinishedStep

_REMEDY = (
    "After a commit, a handler restarts from its top. Put what it has committed under `if not ctx.committed:`. If a "
    "loop is meant to make equal calls, pass ctx.committed, the number of the round, as an argument. Then retry the "
    "message"
)


class RestartedHandler:
    """Watches a handler that has restarted after a commit, through all its further commits."""

    def __init__(self, entry: FinishedStep | None) -> None:
        before = before_commit.from_entry(entry)
        self._effects = list(before.effects)
        """The committed side effects that it has not reached again."""
        self._has_old_effects = before.has_old_effects or before_commit.standing_in(entry) is not Standing.OWN
        self._questions = before.questions
        self._passed_records = before.passed_records
        self._undecided = 0
        self._commits_skipped = 0
        self.error: LocalProtocolError | None = None
        self.repeated = ""
        """The name of a side effect whose result was replayed since the last commit."""

    def guard_step(
        self, run: HandlerRun, call: Call, start: Callable[[], Coroutine[Any, Any, Any]]
    ) -> Coroutine[Any, Any, Any]:
        """Like `guard`, for any step or question."""
        if isinstance(call, AskCall) and (identity := call.identity) is not None:
            call.is_asked_again = any(compare(old, identity) is not Match.DIFFERENT for old in self._questions)

        def has_record() -> bool:
            if run.records.adoption is not None:
                run.records.adoption.prepare(call)
            return run.records.matcher.has_record_for(call)

        if not isinstance(call, StepCall) or call.key or call.repeatable or call.identity is None:
            return self.guard_other(run, has_record=has_record, start=start)

        def result_of(outcome: FinishedStep) -> object:
            result = outcome_of(outcome, call.result, run.context.self_id)
            return result if call.codec is None else call.codec.decode(result)

        effect = SideEffect(call.name, call.owner, "", call.identity)
        if call.bound_values is not None and not any(old.match(effect) for old in self._effects):
            effect = self._as_adopted(run, call, effect)
        return self.guard(run, effect, has_record=has_record, start=start, result_of=result_of)

    def _as_adopted(self, run: HandlerRun, call: StepCall, effect: SideEffect) -> SideEffect:
        """Read a step as an adopted turn would have committed it. Its side effects outlive the adoption."""
        if not self._has_old_effects:
            return effect
        from participant.legacy.adoption import LEVEL_0

        identity, _ = identify_again(run.context, run.records, call, LEVEL_0)
        return replace(effect, identity=identity)

    def guard_other(
        self, run: HandlerRun, *, has_record: Callable[[], bool], start: Callable[[], Coroutine[Any, Any, Any]]
    ) -> Coroutine[Any, Any, Any]:
        """Start a call that cannot repeat a committed side effect, such as a question or a sleep."""
        del run, has_record
        return start()

    def guard(
        self,
        run: HandlerRun,
        effect: SideEffect,
        *,
        has_record: Callable[[], bool],
        start: Callable[[], Coroutine[Any, Any, Any]],
        result_of: Callable[[FinishedStep], object],
    ) -> Coroutine[Any, Any, Any]:
        """Start a side effect, unless that would repeat a committed one.

        Args:
            run: The handler's current run.
            effect: The new call.
            has_record: Whether the current turn has a record of this call. The history must be loaded.
            start: Makes the call.
            result_of: Decodes an outcome.
        """
        if run.cancelled:
            return start()
        if self.error is not None:
            return self._after_verdicts(run, start)
        committed = max(self._effects, key=lambda old: old.match(effect), default=None)
        if committed is None or committed.match(effect) is Match.DIFFERENT:
            if self._undecided:
                return self._after_verdicts(run, start)
            return start()
        if run.store.load() is not None and has_record():
            return start()
        self._effects.remove(committed)
        self._undecided += 1

        async def decide() -> object:
            try:
                await run.store.wait_until_loaded()
                verdict = Repetition.RUN if has_record() else await self._judge(run, committed)
            finally:
                self._undecided -= 1
            if verdict is Repetition.RUN:
                return await start()
            if verdict is Repetition.STOP or committed.outcome is None:
                raise self.stop(run, f"it has reached {effect.name} again, which an earlier run has done")
            self.repeated = effect.name
            return result_of(committed.outcome)

        return decide()

    async def _after_verdicts(self, run: HandlerRun, start: Callable[[], Coroutine[Any, Any, Any]]) -> object:
        """Start a call unless an earlier one stops the handler. It may be a committed one that was not kept."""
        await run.store.wait_until_loaded()
        if self.error is None:
            await _until_idle(run)
        if self.error is not None:
            raise self.error
        return await start()

    def stop(self, run: HandlerRun, cause: str) -> LocalProtocolError:
        """Return the error that fails the attempt, even if the handler catches it."""
        self.error = LocalProtocolError(f"agent {run.context.self_id} is repeating itself: {cause}. {_REMEDY}")
        run.calls.broken = run.calls.broken or self.error
        return self.error

    async def _judge(self, run: HandlerRun, committed: SideEffect) -> Repetition:
        await _until_idle(run)  # concurrent tasks first reach their own records
        context = run.context
        has_passed_records = self.has_passed_records(run)
        verdict = before_commit.judge_repetition(
            committed, something_else_came_next=has_passed_records, has_read_committed=context.has_read_committed
        )
        # An earlier release let a loop of equal steps continue. Without any sign of a loop, that could pay twice.
        follows_records = not has_passed_records and has_old_records(run.history)
        if verdict is Repetition.STOP and (committed.in_loop or follows_records):
            mistake = f"agent {context.self_id} repeats {committed.name} after a commit. In a loop, read ctx.committed"
            return Repetition.RUN if context.waives(checks.REPEATED_COMMIT, mistake) else verdict
        return verdict

    def has_passed_records(self, run: HandlerRun) -> bool:
        """Whether an earlier run continued from the commit with a call that this one has not reached."""
        records = run.records
        waits = cast("list[Operation]", list(run.sequencer.calls.values()))
        if any(records.reached_before(wait) or wait.position in records.history.sleeps() for wait in waits):
            return False  # another task is replaying them
        matcher = records.matcher
        # An edit may have removed a harmless step, or reworded any call.
        unreached = [*matcher.unmatched.values(), *(matcher.earlier[position] for position in matcher.inexact)]
        if any(records.is_current(record.traits) for record in unreached):
            return True
        if not all(map(records.is_harmless, matcher.unmatched.values())):
            return True
        journal = records.journal.values()
        requests = {
            entry.key for entry in journal if entry.kind == CALL and not entry.shown
        } | records.history.requests.keys()
        recorded = {*records.history.sleeps(), *((CALL, "", 0, request) for request in requests)}
        return self._passed_records or not recorded <= records.waits_reached

    def skips_commit(self, run: HandlerRun) -> bool:
        """Whether a commit without changes is one that the handler has made before, on the way to its records."""
        if run.follows_commit or self._commits_skipped >= run.context.commit_count or not self.has_passed_records(run):
            return False
        self._commits_skipped += 1
        return True

    def committed(self, before: BeforeCommit, unreached: list[SideEffect]) -> None:
        """Continue in the next turn, which has no records of the `unreached` calls."""
        self._effects += unreached
        self._passed_records = before.passed_records
        self.repeated = ""


async def _until_idle(state: RunState) -> None:
    idle: asyncio.Future[None] = state.sequencer.loop.create_future()
    state.calls.futures.append(idle)
    state.sequencer.after_reaction(lambda: None if idle.done() else idle.set_result(None))
    await idle
    state.cancel_if_over()


def entry_after_commit(run: HandlerRun, inherited: FinishedStep | None) -> FinishedStep | None:
    """Return the entry for the turn that follows this one. It is `inherited` itself if nothing has changed."""
    effects = list(_side_effects(run.records))
    # A run that follows a commit has inherited its own code version.
    if run.follows_commit and not (effects or run.history.patches or run.restarted):
        return inherited
    inherited_standing = before_commit.standing_in(inherited)
    before = before_commit.from_entry(inherited)
    patches = before.patches | {name: answer.is_new for name, answer in run.history.patches.items()}
    passed_records = run.restarted is not None and run.restarted.has_passed_records(run)
    saves_progress = run.context.has_read_committed or has_changed(run.context.host.state)
    after = before.extended(effects, passed_records=passed_records, saves_progress=saves_progress)
    if effects:
        after = replace(after, questions=(*before.questions, *_questions(run.records))[: before_commit.EFFECTS_MAX])
    standing = run.history.standing
    has_old_effects = before.has_old_effects or {standing, inherited_standing} != {Standing.OWN}
    is_edited = before.code_version not in {0, run.records.code_version}
    if standing is Standing.ADOPTED and (is_edited or run.records.has_other_code):
        standing = Standing.OWN  # otherwise an endless loop would stay adopted for ever
    after = replace(after, patches=patches, code_version=run.records.code_version, has_old_effects=has_old_effects)
    if run.restarted is not None:
        loops = [effect for effect in after.effects if effect.in_loop]
        unreached = [call for call in _unreached_calls(run.records) if not any(effect.match(call) for effect in loops)]
        if unreached:
            after = replace(after.extended(unreached, passed_records=True, saves_progress=False), passed_records=True)
        run.restarted.committed(after, unreached)
    if (after, standing) == (before, inherited_standing):
        return inherited
    return before_commit.to_entry(after, run.context.turn_id, inherited, standing)


def _unreached_calls(records: RunRecords) -> Iterator[SideEffect]:
    """The calls to other agents that an earlier run made in this turn, and this run has not."""
    calls = {key: (record.name, record.target, record.identity) for key, record in records.history.requests.items()}
    for entry in records.journal.values():
        if entry.kind == CALL and not entry.shown and not (note := decode_note(entry.result)).read:
            calls[entry.key] = entry.name, note.target, entry.identity
    for request_id, (name, target, encoded) in calls.items():
        if (CALL, "", 0, request_id) not in records.waits_reached and (identity := decode_identity(encoded)):
            yield SideEffect(name, "", target, identity)


def _questions(records: RunRecords) -> Iterator[Identity]:
    asked = (record for record in records.history.calls if record.position[0] == Kind.QUESTION)
    return filter(None, (decode_identity(record.traits.identity) for record in asked))


def _side_effects(records: RunRecords) -> Iterator[SideEffect]:
    """The turn's finished calls that must not be made again. A step with a key finds its record in any turn."""
    by_position = {record.position: record for record in records.history.calls}
    for position, entry in records.journal.items():
        owner = target = ""
        if entry.kind == CALL and not entry.shown:
            note = decode_note(entry.result)
            if note.answer is None or note.answer.read or not note.answer.value:
                continue
            target = note.target
        elif entry.kind == Kind.STEP and position in by_position and took_effect(entry) and not entry.key:
            record = by_position[position]
            if record.traits.repeatable or records.is_harmless(record):
                continue
            owner = record.traits.owner
        else:
            continue
        if (identity := decode_identity(entry.identity)) is not None:
            outcome = replace(entry, shown="", course=None, identity=b"")
            yield SideEffect(entry.name, owner, target, identity, outcome)
