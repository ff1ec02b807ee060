"""Writes an undo record for each turn of an agent with ``undo=``, just before the turn commits. No I/O.

A record holds the changes that revert the turn, the messages that it sent, and its external effects. Records are
stored in the agent's undo stack (`UndoStack`), which is part of its state and so commits atomically with the turn.
"""

from __future__ import annotations

import logging
from functools import partial
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from participant.agents.messaging.message_types import RESERVED_PREFIX
from participant.agents.persistence.history import redactor_of
from participant.agents.persistence.logged_state import committed_state
from participant.agents.replay.history import RecordedCall, calls_in, failed_calls_in
from participant.agents.sagas.stored import compensated_in
from participant.agents.scheduling import timers as timing
from participant.agents.undo.effects import best_match, effect_of, effects_of, is_effect, is_same
from participant.agents.undo.stack import UndoStack
from participant.agents.undo.values import reverse_changes
from protocol.calls import CALL, MOVE_TYPE, UNDO_PREFIX, decode_note, encode
from protocol.envelope import MIGRATION_TYPE, START_TYPE, Envelope, Timer
from protocol.epochs.journal import ROUND, FinishedStep, Position
from protocol.headers import RETRY_OF
from protocol.ids import AgentId
from protocol.limits import UNDO_RESULTS_BYTES_MAX
from protocol.undo.records import Effect, Handled, Record, Sent, Timers, Trees
from protocol.undo.report import InTheWorld

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Sequence

    from participant.agents.context import Context
    from participant.agents.hosting.host import AgentHost
    from participant.agents.hosting.turn import Turn, TurnResult
    from participant.agents.steps.rules import Call
    from protocol.history.records import Step


log = logging.getLogger("cleancut.participant.turns")

_DETAIL_CHARS: Final = 120


def with_key(message: Envelope) -> Envelope:
    """Give a timer's message a key if it has none, because the turn log can cancel a timer only by key."""
    if timing.key_of(message):
        return message
    return replace(message, timer=replace(message.timer or Timer(), key=f"timer {message.id.hex()}"))


def _consumes_timer(message: Envelope) -> bool:
    """Whether handling this message consumes a keyed timer. For a schedule, that is its tick, not its message."""
    return (
        message.timer is not None and bool(message.timer.key) and (timing.is_tick(message) or not message.timer.of_tick)
    )


class _Offers:
    """Assigns undone steps to the calls of one run of a turn, each to one call."""

    def __init__(self, run: object, offered: list[Effect]) -> None:
        self.run = run
        self.free = offered
        self.assigned: dict[Position, Effect | None] = {}

    def assign(self, call: RecordedCall) -> Effect | None:
        if self.free and is_effect(call) and call.position not in self.assigned:
            old = self.assigned[call.position] = best_match(self.free, effect_of(call, ""))
            self.free = [effect for effect in self.free if effect is not old]
        return self.assigned.get(call.position)


def _continues(message: Envelope) -> bool:
    """Whether an earlier turn of this message already has a record."""
    return bool(message.commits) or (RETRY_OF, message.turn_id.hex()) in message.headers


class UndoManager:
    """Maintains the undo stack of one agent."""

    def __init__(self, host: AgentHost) -> None:
        self._host = host
        cls = type(host.agent)
        self._may_store_values = cls.__cleancut_history__ is True and redactor_of(cls) is None
        self.moved: tuple[Context, UndoStack | None, str, Sequence[Handled]] | None = None
        """Set by an undo, redo or copy: its context, its draft stack (None for a copy), and for the history an outcome
        and the messages that it applies to."""
        self._closing: dict[Position, Step] = {}
        self._closing_calls: list[RecordedCall] = []
        self._offers: _Offers | None = None
        self._files: tuple[set[str], set[bytes]] = set(), set()
        self._files_version: object = None
        if host.files is not None:
            host.files.for_undo = self._kept_files

    def _kept_files(self) -> tuple[set[str], set[bytes]]:
        host = self._host
        if host.files is None or not host.state.cells:
            return self._files
        past = UndoStack(host.state, 0)
        version = (past.head, host.files.loads)
        if self._files_version != version:
            self._files_version = version
            self._files = past.files()
        trees, messages = self._files
        return trees if host.turn is None else trees.union(host.files.at_start.values()), messages

    def _wall(self) -> int:
        assert self._host.caller is not None, "turns have a scheduler"
        return self._host.caller.time_of_day()

    def past(self) -> UndoStack:
        """Open a draft of the undo stack. Dead letters commit nothing, so their records are added here first."""
        host = self._host
        past = UndoStack(host.state, host.agent.__cleancut_undo__)
        for letter in [letter for letter in host.dead_letters.all() if letter.at > past.head.letter]:
            past.head.letter = max(past.head.letter, letter.at)
            if letter.message.target == host.id and not past.is_new:
                self.add_unfinished(past, letter.message, letter.steps)
        return past

    def timers(self, keys: Iterable[str] | None = None) -> Timers:
        """The timers with these keys (default: all) that are pending, or have fired and are still unhandled."""
        host = self._host
        known = self._host.timer_keys or timing.Keys()
        assert host.caller is not None, "turns have a scheduler"
        by_key: Timers = dict.fromkeys(keys or ())
        wall = self._wall()
        now = host.caller.instant()
        pending = host.timers if keys is None else [timer for key in by_key for timer in known.pending.get(key, ())]
        timers = [(wall + due - now, with_key(message)) for due, _, message, _ in pending]
        if keys is None or not known.fired.keys().isdisjoint(by_key):
            timers += [(wall, fired) for fired, _ in host.unhandled() if not fired.commits]
        for due, message in timers:
            if _consumes_timer(message) and (keys is None or timing.key_of(message) in by_key):
                by_key[timing.key_of(message)] = due, due - wall, message
        return by_key

    def closing(self, context: Context) -> None:
        """A turn is about to end as cancelled or rejected."""
        self._closing = {} if context.run is None else context.run.failed_calls(over=False)
        # The journal that `ends` receives no longer has the replay history.
        self._closing_calls = calls_in(self._host.journals.get(context.turn_id, {}).values())
        if context.run is not None:
            self._closing_calls += context.run.calls_made()
            if context.run.sagas is not None:
                compensated = context.run.sagas.compensated
                self._closing_calls = [call for call in self._closing_calls if call.position not in compensated]

    def undone_step(self, call: Call) -> tuple[Effect, bool] | None:
        """The undone step that a call of the running turn repeats, and whether the two are certainly equal."""
        turn = self._host.turn
        if turn is None or call.traits is None or call.harmless or turn.envelope.type.startswith(RESERVED_PREFIX):
            return None
        message = turn.envelope
        if self._offers is None or self._offers.run is not turn.context.run:
            follows = bool(_continues(message) or timing.key_of(message))
            offered = self.past().offered_to(message.source, message.origin, follows=follows)
            self._offers = _Offers(turn.context.run, offered)
            # A replay skips the calls inside finished steps, and those keep what they have taken.
            journal = self._host.journals.get(message.turn_id, {})
            if offered:
                for earlier in self._calls(message, journal.values()):
                    self._offers.assign(earlier)
        current = RecordedCall(call.position, call.intent, call.traits)
        old = self._offers.assign(current)
        same = old is not None and is_same(old, effect_of(current, ""))
        return None if old is None or same is False else (old, same is True)

    def _calls(
        self, message: Envelope, journal: Iterable[FinishedStep], more: Iterable[RecordedCall] = ()
    ) -> list[RecordedCall]:
        """The calls of a turn, one for each position."""
        calls = [*calls_in(journal), *more]
        turn = self._host.turn
        if turn is not None and turn.envelope.id == message.id and turn.context.run is not None:
            calls += turn.context.run.calls_made()
        return [*{call.position: call for call in calls}.values()]

    def _compensated(
        self, message: Envelope, steps: Collection[FinishedStep], unended: Iterable[Position]
    ) -> Collection[Position]:
        """What a turn's sagas have given back. A repetition must take none of these results."""
        turn = self._host.turn
        run = None if turn is None or turn.envelope.id != message.id else turn.context.run
        if run is not None and run.sagas is not None:
            return run.sagas.compensated
        return compensated_in(self._host, message.turn_id, steps, unended)

    def _effects(
        self,
        message: Envelope,
        steps: Collection[FinishedStep],
        unended: dict[Position, Step],
        calls: Iterable[RecordedCall],
    ) -> list[Effect]:
        host = self._host
        if host.steps is None or not (steps or unended):
            return []
        # Only a kind with a history records whether an abandoned step had started.
        counted = host.history is not None
        started = dict.fromkeys(unended, True)
        for position, step in unended.items():
            if counted and step.course is not None:
                started[position] = bool(step.course.token or step.course.runs or not step.course.exact)
            if step.had_no_effect:
                del started[position]
        token_at = partial(host.steps.token_of, host.lineage, message.turn_id)
        compensated = self._compensated(message, steps, unended)
        effects = effects_of(
            [call for call in self._calls(message, steps, calls) if call.position not in compensated],
            {step.position: step for step in steps},
            started,
            token_at,
            UNDO_RESULTS_BYTES_MAX if self._may_store_values else 0,  # results are not redacted
        )
        if host.files is not None:
            for effect in effects:
                effect.inputs = effect.inputs or host.files.unrecorded_inputs.get(effect.token, "")
        return effects

    def _unfinished_steps(self, message: Envelope, journal: Collection[FinishedStep]) -> dict[Position, Step]:
        """The steps that raised, were abandoned or still run. They are not in the journal, but may have happened."""
        turn = self._host.turn
        if turn is not None and turn.envelope.id == message.id and turn.context.run is not None:
            return turn.context.run.failed_calls(over=False)
        return failed_calls_in(journal)

    def _record(
        self,
        message: Envelope,
        steps: Collection[FinishedStep],
        context: Context | None = None,
        unended: dict[Position, Step] | None = None,
        calls: Iterable[RecordedCall] = (),
    ) -> Record:
        """Build a turn's record. Without a context the turn did not commit, so only its steps and calls happened."""
        origin = message.origin
        key = timing.key_of(message)
        handled = Handled(0, message.id, message.source, message.type, origin, self._wall(), False, key, [], [])  # noqa: FBT003 - `UndoStack.add` decides
        record = Record(handled)
        unended = unended or self._unfinished_steps(message, steps)
        record.effects = self._effects(message, steps, unended, calls)
        for step in steps:
            unended.pop(step.position, None)
            if step.kind == CALL:
                note = decode_note(step.result)
                if not (note.read or (note.answer and note.answer.read)):
                    failed = not note.answer.value if note.answer else context is None or context.cancelled
                    handled.sent.append(Sent(note.target, step.key, step.name, note.since if failed else 0))
            elif (kind := step.kind.removeprefix(ROUND)) in {"step", "question"}:
                record.world.append(
                    InTheWorld(kind, step.name, step.shown[: _DETAIL_CHARS * self._may_store_values], origin)
                )
        for unfinished in (unfinished for unfinished in unended.values() if unfinished.kind == "step"):
            detail = unfinished.arguments[: _DETAIL_CHARS * self._may_store_values]
            record.world.append(InTheWorld("step", unfinished.name, detail, origin, ended=unfinished.state == "done"))
        if context is not None:
            handled.sent += (Sent(sent.target, sent.id, sent.type) for sent, _ in context.sends if sent.version)
            record.world += (InTheWorld("output", sink, "", origin) for _, sink, _ in context.outputs)
            record.changes = reverse_changes(self._host.state)
            if context.timers:
                record.timers = self.timers([timing.key_of(timer) for _, timer, _ in context.timers])
                handled.keys = [*record.timers]
        if _consumes_timer(message) and not message.commits:
            record.timers[key] = handled.at, 0, message
        return record

    def add_unfinished(
        self,
        past: UndoStack,
        message: Envelope,
        steps: Collection[FinishedStep],
        unended: dict[Position, Step] | None = None,
        calls: Iterable[RecordedCall] = (),
    ) -> None:
        """Add a turn that has not committed."""
        if message.type.startswith(UNDO_PREFIX):
            past.stamp(message.id)
        elif not self._host.handlers.only_reads(message):
            ids = bytes(message.id), bytes(message.turn_id)
            trees = None if self._host.files is None else Trees("", 0, {}, {}, uncommitted=ids)
            record = self._record(message, steps, unended=unended, calls=calls)
            past.add(record, continues=_continues(message), trees=trees)

    def commits(self, turn: Turn) -> None:
        """Add the record of a turn that is about to commit. Raises `Unsavable`."""
        host = self._host
        message = turn.envelope
        context = turn.context
        if timing.is_tick(message) or message.type == MIGRATION_TYPE or host.handlers.only_reads(message):
            return
        if context.timers:
            context.timers = [(delay, keyed := with_key(timer), encode(keyed)) for delay, timer, _ in context.timers]
        moved = self.moved if self.moved is not None and self.moved[0] is context else None
        past = moved[1] if moved is not None and moved[1] is not None else self.past()
        if message.type == START_TYPE:
            past.head.fresh = True
        elif message.type.startswith(RESERVED_PREFIX):
            if not (changes := reverse_changes(host.state)):
                return
            past.add_hook(changes)
        elif message.type.startswith(UNDO_PREFIX) and (moved is None or moved[1] is not None):
            past.stamp(message.id)
        else:
            record = self._record(message, host.journals.get(context.turn_id, {}).values(), context)
            files = host.files
            trees = None
            if files is not None:
                after = {name: cell.current for name, cell in files.cells.items()}
                trees = Trees("", 0, files.at_start, after, files.change_sets, contested=files.contested)
            idle = not (record.changes or record.timers or context.calls or context.sends or context.outputs)
            if idle and message.timer is not None and not (files and any(files.change_sets.values())):
                return  # a schedule has found nothing to do
            past.add(record, continues=_continues(message), trees=trees)
        if past.undone.tasks:
            waiting = [pending for pending, _ in (*host.unhandled(), *context.sends)]
            waiting += (timer[2] for timer in host.timers)
            past.undone.expire(past.head.first, {message.origin, *(pending.origin for pending in waiting)})
        past.save()

    def committed(self, turn: Turn) -> None:
        """After an undo, redo or copy has committed, update the history and call `on_undone`."""
        self._offers = None
        host = self._host
        moved = self.moved
        self.moved = None
        if moved is None or moved[0] is not turn.context:
            return
        if host.history is not None:
            for handled in moved[3]:
                about = Envelope(
                    handled.id, AgentId(handled.source), host.id, handled.type, 1, b"\xc0", token=handled.origin
                )
                host.history.decided(host, about, moved[2], "", f"by task {turn.envelope.origin}")
        try:
            host.agent.on_undone()
        except Exception:
            log.exception("agent %s: on_undone raised an exception; the state change still took effect", host.id)

    def ends(self, message: Envelope, result: TurnResult) -> TurnResult:
        """Commit the record of a cancelled or rejected message. Returns the result for the turn log."""
        host = self._host
        state = self._host.state
        unended = self._closing
        self._closing = {}
        past = self.past()
        self.add_unfinished(past, message, result.steps, unended, self._closing_calls)
        self._closing_calls = []
        self._offers = None
        base_state = committed_state(host.agent) if state.logged and not host.state_is_logged else b""
        state.begin()
        past.save()
        state.commit()
        host.state_is_logged |= state.logged
        return replace(result, changes=state.changes, state=base_state)

    def is_bound(self) -> bool:
        """Whether the message at the head is a command that other agents may have applied, so it must succeed here."""
        journal = self._host.journals.get(self._host.mailbox[0][0].turn_id, ())
        return any(position[:2] == (CALL, MOVE_TYPE) for position in journal)
