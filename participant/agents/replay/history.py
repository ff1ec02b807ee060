"""The replay history of a turn: the calls that it made, and the events that it observed, in order. No I/O.

A handler is plain asyncio. Its control flow depends on the outcomes of its steps, questions and calls, on its own
timers, and on the order of these events. A *run* (one execution of the handler) that is given the recorded events in
the recorded order therefore replays deterministically. Stored records call the replay history a "trail".

Rules:
    * Results are not stored here, but in the turn's journal (saved with each epoch) and the effect ledger (never
      rolled back). The history adds the errors that those omit, and the answers to read-only calls, which could
      differ after a rollback.
    * The history is written in incremental *pages*. The journal gets a page at each cut and when a run ends.
    * The effect ledger gets a page before the next external effect, but only if the turn has observed something
      nondeterministic. So a sequential handler writes none.
    * A run that cannot reach an event skips it. The history then becomes what this run observed.
    * A run can be held as long as its script has lines left. Meanwhile the history is
      *frozen*: its pages keep the events and lines that the run has loaded.
    * For display only, it also records failures (``failed_calls``): steps, questions and calls that raised, or whose
      wait was cancelled. The journal has no outcome for these, and replay ignores them.

A *lane* is the handler or one of its asyncio tasks, with a name that stays the same on replay.
"""

from __future__ import annotations

from collections import Counter
from copy import copy
from enum import IntEnum
from itertools import islice
from typing import TYPE_CHECKING, Final
from zlib import crc32

import msgspec

from participant.agents.replay.lines import Line, Origin, ScriptPage
from participant.effects.entries import SUSPENDED_CLAIM, Kind, State
from protocol.epochs.course import IN_DOUBT
from protocol.epochs.journal import REPLAY_HISTORY, FinishedStep, Position
from protocol.history.records import Step, merge_step

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Container, Iterable

    from participant.effects.entries import Entry
    from protocol.envelope import Envelope


PAUSE: Final = "pause"
"""The kind of a handler's ``asyncio.sleep``."""
LIMIT: Final = "limit"
"""The kind of a handler's time limit: ``asyncio.timeout``, ``wait_for``, ``wait`` or ``as_completed``."""
_ABANDONED: Final = b"cleancut abandoned\0"
_OUTDATED: Final = b"cleancut outdated\0"
_SAGA_AFTER_REPLY: Final = b"cleancut saga after a reply"
_ATTEMPTS_WRITTEN_MAX: Final = 20
"""A step that is tried for hours must not fill the effect ledger with pages."""


def next_history_digest(past: int, message: Envelope) -> int:
    """Extend an agent's history digest: a digest of the messages whose turns have used its state, in order.

    It is saved with the state, and shows whether a turn starts from the same state as when it last ran. After a
    rollback, messages may arrive in another order, and the turn may then legitimately behave differently.
    """
    return crc32(message.body, crc32(message.id, past))


def is_about(seconds: float, recorded: float) -> bool:
    """Whether a timer is as long as a recorded one. A duration comes from two clock readings, so it varies a little."""
    return abs(seconds - recorded) <= 0.005 + recorded / 10


class Standing(IntEnum):
    """Which rules a turn follows (`participant.legacy.standing`). The values are stored."""

    UNKNOWN = 0
    """Releases up to 0.8.0 recorded none."""
    OWN = 1
    """It has had all checks from its start."""
    ADOPTED = 2
    """An earlier release has begun it without a script."""


class RecordedTimeout(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """An asyncio timeout that was open around a call."""

    position: Position
    seconds: float


class Traits(msgspec.Struct, array_like=True, frozen=True, gc=False, omit_defaults=True):
    """Distinguishes a step or question from others with the same name and arguments, and identifies its run."""

    bound_values_digest: bytes
    """Digest of what its function holds, as a closure or a `functools.partial` does."""
    owner: str
    """Where its function is defined (`participant.agents.steps.owners`)."""
    lane: str
    repeatable: bool
    failed_attempts: int
    """Attempts of the turn that had failed before."""
    history_digest: int
    """The agent's history digest (`next_history_digest`)."""
    input_digest: int
    """Digest of the turn's message, and of the answers to calls that it had got by then."""
    harmless: bool = False
    """It may be done again under any token: it is repeatable, or idempotent without asking for one."""
    objects_digest: bytes = b""
    """Digest of the objects that it acts on (`participant.agents.steps.objects`)."""
    named_function: str = ""
    """For a step with ``name=``: the name of its function, a space, and that function's owner."""
    original_ordinal: int | None = None
    """The ordinal of the first call whose place it has taken over (`participant.agents.steps.inputs`)."""
    code_version: int = 0
    """The code version that first made this call (`participant.agents.persistence.code_digest`), or 0 if unknown."""
    recovers_automatically: bool = False
    """After an interruption its turn repeats it or asks its resolver, without a person."""
    undo_identity: bytes = b""
    """Digest of what was declared to identify it after an undo: ``intent=``, or a tool call without its id."""
    disputed: bool = False
    """It has ended, and a call with another input waits for an operator's decision about that result."""
    identity: bytes = b""
    """The encoded `participant.agents.steps.identity.Identity`. Empty below data format 6."""
    needs_equal_call: bool = False
    """A run gave this record to another call, and then made the equal call too. So no other call may get it."""
    errors_seen: int = 0
    """How many calls had raised in its run."""
    required_clues: tuple[bytes, ...] = ()
    """Releases 0.6.0 to 0.8.0 set these if a run had given the record to the wrong call. See `is_reserved`."""
    former_position: Position | None = None
    """Its position before a deploy added or removed its key. The record there describes the same call."""
    timeouts: tuple[RecordedTimeout, ...] = ()
    """Releases up to 0.7.0 record none."""
    line: tuple[int, ...] = ()
    """The number of a step's line, that line's ``draws``, and 1 if the handler has restarted."""
    tool_call_id: str = ""
    """For an adapter's tool: the call's id in the transcript. Releases up to 0.7.0 record none."""
    only_runs_agents: bool = False
    """The tool may be called again, until it takes the step `participant.agents.steps.interrupted.MAY_ACT`."""
    standing: Standing = Standing.UNKNOWN
    """That of its turn. A sequential handler writes no page that could say so."""
    new_identity: bytes = b""
    """In an adopted turn: an encoded `participant.legacy.adoption.NewIdentity`."""

    @property
    def is_reserved(self) -> bool:
        """Whether only an equal call may get this record."""
        return self.needs_equal_call or bool(self.required_clues)


class RecordedCall(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A step or question that a run has reached."""

    position: Position
    intent: bytes
    traits: Traits


class RecordedRequest(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A call to another agent. A rollback erases its journal entry, but not what the other agent has paid."""

    target: str
    name: str
    identity: bytes
    lane: str
    code_version: int
    history_digest: int = 0
    input_digest: int = 0
    """As in `Traits`."""
    errors_seen: int = 0
    """How many steps, questions and calls had raised in its run."""
    waits_seen: int = 0
    """For a workflow's send: how many receives, sleeps and questions had ended before it."""
    timeouts: tuple[RecordedTimeout, ...] = ()
    action_arguments: bytes = b""
    """For a saga's call: the message that compensates it (`participant.agents.sagas.arguments`)."""


class ReplayEvent(msgspec.Struct, array_like=True, frozen=True, gc=False, omit_defaults=True):
    """A replay event: an outcome that was delivered to the handler, or one of its timers firing."""

    of: Position
    """The position of the call. For a timer: its kind, its lane, and its number in that lane."""
    begun: int
    """How many calls the turn had made by then."""
    raced: bool = False
    """The event was nondeterministic: another run could have observed something else."""
    joins: bool = False
    """It is in the same batch as the previous event: the handler did not run in between."""
    error: bytes = b""
    """The encoded error, if the call raised (`participant.agents.steps.errors`)."""
    seconds: float = 0.0
    """The timer's duration."""


class PatchAnswer(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The result of `Context.patched` for one name."""

    is_new: bool
    asked_by: int = 0
    """The only code version that has asked. 0 makes the answer final."""
    was_bypassed: bool = False
    """A later run has made a new call without asking, as code from before the patch would."""


class Page(msgspec.Struct, array_like=True, frozen=True):
    """An increment of a replay history. Only append fields: older readers skip those that they do not know."""

    number: int
    """How many pages the effect ledger received before this one."""
    failures: int
    past: int
    """The history digest of the run that wrote the page."""
    first: int
    """The index at which this page's events replace any earlier ones."""
    events: list[ReplayEvent]
    calls: list[RecordedCall]
    times: list[tuple[Position, int]]
    reads: list[tuple[bytes, bytes]] = []
    failed_calls: list[tuple[Position, Step]] = []
    patches: dict[str, PatchAnswer] = {}
    """All answers so far, since there are few."""
    requests: list[tuple[bytes, RecordedRequest]] = []
    before_commit: bytes = b""
    """Only in the page that `participant.agents.replay.before_commit` writes."""
    script: ScriptPage | None = None
    """A page without one ends the script, because a run without a script may have taken another path."""
    standing: Standing = Standing.UNKNOWN
    actions: list[tuple[Position, bytes]] = []
    """Each is an encoded `participant.agents.sagas.stored.Action`, and replaces an earlier one."""
    repeated: list[tuple[bytes, bool]] = []
    """The requests that are sent again after a rollback, each with whether its callee keeps their former order."""


class _Written(msgspec.Struct, eq=False):
    """How much of the history has been written to one destination: the journal or the effect ledger."""

    events: int = 0
    calls: int = 0
    times: int = 0
    reads: int = 0
    requests: int = 0
    lines: int = 0
    stale: bool = False
    failed_calls: dict[Position, Step] = {}
    """The failures that have not been written yet."""
    actions: dict[Position, bytes] = {}
    """Likewise for the actions of sagas."""
    repeated: tuple[tuple[bytes, bool], ...] = ()


class _Frozen(msgspec.Struct):
    """What the pages of a frozen history contain."""

    events: list[ReplayEvent]
    lines: list[Line]
    pages_before: int


encode: Final = msgspec.msgpack.Encoder().encode
decode_page: Final = msgspec.msgpack.Decoder(Page).decode
decode_traits: Final = msgspec.msgpack.Decoder(Traits).decode


def owner_in(traits: bytes) -> str:
    """The owner in the traits of an entry of the effect ledger; "": it has none."""
    return decode_traits(traits).owner if traits else ""


def identity_in(traits: bytes) -> bytes:
    """The encoded identity in an entry's encoded traits, or empty."""
    return decode_traits(traits).identity if traits else b""


def objects_in(traits: bytes) -> bytes:
    """The digest of the objects in an entry's encoded traits, or empty."""
    return decode_traits(traits).objects_digest if traits else b""


def is_dormant(entry: Entry) -> bool:
    """Whether an unfinished entry needs no decision: its turn sleeps, was drained or ended, and it may run again."""
    if entry.state is not State.CLAIMED or entry.closed_after < 0 or entry.key:
        return False
    if entry.kind is Kind.QUESTION or entry.claim_id.startswith(SUSPENDED_CLAIM):
        return True
    return bool(entry.traits) and decode_traits(entry.traits).harmless


class ReplayHistory:
    """The replay history of one turn, as one run replays and extends it.

    Args:
        in_journal: Pages in the turn's journal, in order.
        in_ledger: Pages in the effect ledger.
        failures: Attempts that have failed, as far as the message tells.
        past: The agent's current history digest.
    """

    def __init__(self, in_journal: list[Page], in_ledger: list[Page], failures: int, past: int) -> None:
        self._past = past
        self.turn_id = b""
        self.name = ""
        """The name under which the pages are stored."""
        self.events: list[ReplayEvent] = []
        self.at = 0
        """How many of the events this run has observed."""
        self.ahead: dict[Position, int] = {}
        """The number of events still to be replayed, by position."""
        self.calls: list[RecordedCall] = []
        """If two calls have the same position, the later one counts."""
        self.errors: dict[Position, bytes] = {}
        """The errors that earlier runs observed."""
        self.failures = failures
        self.pages = 0
        self.due = False
        """A page must be written to the effect ledger before the next external effect."""
        self._times: dict[Position, int] = {}
        self._timed: list[tuple[Position, int]] = []
        self.reads: dict[bytes, bytes] = {}
        """Encoded answers, by the id and the content of their requests."""
        self.failed_calls: dict[Position, Step] = {}
        self.requests: dict[bytes, RecordedRequest] = {}
        """By request id."""
        self.actions: dict[Position, bytes] = {}
        """See `Page.actions`."""
        self.patches: dict[str, PatchAnswer] = {}
        self.lines: list[Line] = []
        """The script of the turn (`participant.agents.replay.script`)."""
        self.loaded_lines: Container[Line] = ()
        self.script_origin: Origin | None = None
        """None if the turn has no script."""
        self.standing = Standing.OWN
        """Set by the run that loads the history."""
        self.is_code_accepted = False
        """Whether an operator has accepted the code of this run (`participant.agents.replay.acceptance`)."""
        self.inherited_steps: Container[Position] = ()
        """The steps that an earlier turn has claimed. A replay finds no entry that would imply their events."""
        self._journal = _Written()
        self._ledger = _Written()
        self._journal_pages = 0
        self._before_skips: list[ReplayEvent] | None = None
        """The events as they were before any was skipped."""
        self._frozen: _Frozen | None = None
        if in_journal or in_ledger:
            self._read(in_journal, sorted(in_ledger, key=lambda page: page.number))

    def _read(self, in_journal: list[Page], in_ledger: list[Page]) -> None:
        known = in_journal[-1].number if in_journal else 0
        ledger_is_newer = bool(in_ledger) and in_ledger[-1].number >= known
        calls: dict[Position, RecordedCall] = {}
        for page in (*in_journal, *in_ledger) if ledger_is_newer else (*in_ledger, *in_journal):
            self.events[page.first :] = page.events
            calls.update((call.position, call) for call in page.calls)
            self._times.update(page.times)
            self.reads.update(page.reads)
            self.failed_calls.update(page.failed_calls)
            self.requests.update(page.requests)
            self.actions.update(page.actions)
            self.patches.update(page.patches)
            self.failures = max(self.failures, page.failures)
            if page.script is None or page.script.first > len(self.lines):
                self.lines, self.script_origin = [], None
            else:
                self.lines[page.script.first :] = page.script.lines
                self.script_origin = page.script.origin
        self.pages = in_ledger[-1].number + 1 if ledger_is_newer else known
        self.calls = list(calls.values())
        self._timed = list(self._times.items())
        self._journal = self._unwritten()
        self._ledger = self._unwritten()
        self.ahead = dict(Counter(event.of for event in self.events))
        self.errors = {event.of: event.error for event in self.events if event.error}
        # The journal may know more than the ledger, or the agent may have come to another ledger.
        # The error of a step in doubt must survive a crash, because operators base their decision on it.
        courses = filter(None, (step.course for step in self.failed_calls.values()))
        doubts = any(course.how == IN_DOUBT and course.runs <= _ATTEMPTS_WRITTEN_MAX for course in courses)
        self.due = not ledger_is_newer and bool(
            self.pages
            or self._times
            or self.reads
            or self.patches
            or doubts
            or any(event.raced for event in self.events)
        )

    # --- replaying ----------------------------------------------------------------------------------------------------

    def batch(self) -> list[ReplayEvent]:
        """The next batch of events to deliver together. Empty once the replay is complete."""
        end = self.at + 1
        while end < len(self.events) and self.events[end].joins:
            end += 1
        return self.events[self.at : end]

    def follow(self, event: ReplayEvent) -> None:
        """Advance past the next event, which the run has replayed."""
        self._leave(event)
        self.at += 1

    def skip(self, missing: Iterable[ReplayEvent]) -> None:
        """Skip these events of the next batch, which the run cannot reach."""
        self._before_skips = self._before_skips or list(self.events)
        skipped = {id(event) for event in missing}
        batch = self.batch()
        for event in batch:
            if id(event) in skipped:
                self._leave(event)
        self.events[self.at : self.at + len(batch)] = _without(batch, lambda event: id(event) in skipped)
        self._changed(self.at)

    def add(self, event: ReplayEvent) -> None:
        """Record a new event."""
        if self.at < len(self.events):
            self._changed(self.at)
        self.events.insert(self.at, event)
        self.at += 1
        self.due = self.due or event.raced or event.of in self.inherited_steps

    def count_added_call(self) -> None:
        """Register a call that new code has added. Each event that is still to be replayed now follows one more."""
        if self.at < len(self.events):
            later = self.events[self.at :]
            self.events[self.at :] = [msgspec.structs.replace(event, begun=event.begun + 1) for event in later]
            self._changed(self.at)

    def time(self, position: Position, first: int) -> int:
        """The time recorded at this position. If there is none, record and return `first`."""
        if position not in self._times:
            self.replace_time(position, first)
        return self._times[position]

    def replace_time(self, position: Position, time: int) -> None:
        """Record a time, also in place of an earlier one."""
        self._times[position] = time
        self._timed.append((position, time))
        self.due = True

    def recorded_time(self, position: Position) -> int | None:
        """The time recorded at this position, if any."""
        return self._times.get(position)

    def record_read(self, request: bytes, answer: bytes) -> None:
        """Record the answer to a read-only call."""
        if request not in self.reads:
            self.reads[request] = answer
            self.due = True

    def replace_read(self, request: bytes, answer: bytes) -> None:
        """Like `record_read`, but override an earlier answer, on which nothing depends."""
        if request in self.reads:
            for written in (self._journal, self._ledger):
                written.reads = 0
        self.reads[request] = answer
        self.due = True

    def record_abandoned(self, step: Position) -> None:
        """Record that the handler has stopped waiting for a side effect, as for the loser of a race."""
        self.record_read(_ABANDONED + encode(step), b"")

    def was_abandoned(self, step: Position) -> bool:
        """Whether any run has stopped waiting for this side effect."""
        return _ABANDONED + encode(step) in self.reads

    def may_abandon_again(self, step: Position) -> bool:
        """Whether the event at which an earlier run gave this step up may still be ahead."""
        return bool(self.ahead) and step not in self.ahead and self.was_abandoned(step)

    def record_outdated(self, step: Position) -> None:
        """Record that a ``repeatable`` step with other arguments has run in this one's place."""
        self.record_read(_OUTDATED + encode(step), b"")

    def is_outdated(self, step: Position) -> bool:
        """Whether `record_outdated` was called for this step."""
        return bool(self.reads) and _OUTDATED + encode(step) in self.reads

    def next_expiry(self, timeouts: Iterable[RecordedTimeout]) -> ReplayEvent | None:
        """Return the first expiry of one of these timeouts that is yet to be replayed."""
        ahead = {timeout.position for timeout in timeouts if timeout.position in self.ahead}
        return next((event for event in self.events[self.at :] if event.of in ahead), None) if ahead else None

    def has_expiry_before(self, call_number: int, timeouts: Iterable[RecordedTimeout]) -> bool:
        """Whether one of these timeouts is yet to be replayed, and has expired before a run made this many calls."""
        expiry = self.next_expiry(timeouts)
        return expiry is not None and expiry.begun < call_number

    def record_patch(self, name: str, answer: PatchAnswer) -> None:
        """Record an answer of `Context.patched`."""
        if self.patches.get(name) != answer:
            self.patches[name] = answer
            self._journal.stale = True
            self.due = True

    def replace_lines(self, lines: list[Line], *, is_urgent: bool = True) -> None:
        """Rewrite the script. If that `is_urgent`, it reaches the effect ledger before the next external effect."""
        self.lines = lines
        self.due = self.due or is_urgent
        for written in (self._journal, self._ledger):
            written.lines = 0
            written.stale = True

    def set_script_origin(self, origin: Origin) -> None:
        """Record which run the script describes."""
        if self.lines and origin != self.script_origin:
            self._journal.stale = True
            self.due = True
        self.script_origin = origin

    def freeze(self) -> None:
        """Keep this run's changes to the events and lines out of the pages, because its code may be the wrong one."""
        self._frozen = _Frozen(list(self.events), [copy(line) for line in self.lines], self.pages)

    def unfreeze(self) -> None:
        """Let the next pages have all that this run has changed."""
        if self._frozen is None:
            return
        self.due = self.due or self.pages > self._frozen.pages_before
        self._frozen = None
        for written in (self._journal, self._ledger):
            written.events = written.lines = 0
            written.stale = True

    def drop_script(self) -> None:
        """Drop the script, because this run has none and may take another path."""
        self.replace_lines([])
        self.script_origin = None

    def drop_new_lines(self) -> None:
        """Drop the lines that this run has added. Its code does not fit the records, and must not bind the next."""
        if not self.is_code_accepted and any(line not in self.loaded_lines for line in self.lines):
            self.replace_lines([line for line in self.lines if line in self.loaded_lines])

    def record_failure(self, position: Position, step: Step) -> None:
        """Record that a step, question or call raised or was cancelled."""
        step = merge_step(self.failed_calls.get(position), step)
        self.failed_calls[position] = self._journal.failed_calls[position] = self._ledger.failed_calls[position] = step
        self._journal.stale = True
        self.due = self.due or step.course is None or step.course.runs <= _ATTEMPTS_WRITTEN_MAX

    def record_action(self, position: Position, action: bytes, *, is_urgent: bool) -> None:
        """Record a saga's action. If that `is_urgent`, it reaches the effect ledger before the next external effect."""
        self.actions[position] = self._journal.actions[position] = self._ledger.actions[position] = action
        self._journal.stale = True
        self.due = self.due or is_urgent

    def record_saga_after_reply(self) -> None:
        """A saga starts an action after a call. The effect ledger must learn first that this call was answered."""
        self.record_read(_SAGA_AFTER_REPLY, b"")
        self.due = True

    @property
    def has_saga_after_reply(self) -> bool:
        """Whether any run has called `record_saga_after_reply`."""
        return _SAGA_AFTER_REPLY in self.reads

    def has_slept(self) -> bool:
        """Whether a run has begun a ``ctx.sleep``."""
        return bool(self.sleeps())

    def sleeps(self) -> list[Position]:
        """The position of each ``ctx.sleep`` that a run has begun."""
        return [position for position in self._times if position[0] == "sleep"]

    def failed(self, forget: Callable[[ReplayEvent], bool]) -> None:
        """Record a failed attempt, and drop the events that `forget` selects, so that the retry can succeed."""
        if self._frozen is not None:
            # A step that has taken another's place may have failed there. That leaves the recorded result valid.
            dropped = {(event.of, event.error) for event in self.events[: self.at] if forget(event)}
            self._frozen.events = _without(self._frozen.events, lambda event: (event.of, event.error) in dropped)
        self.events[: self.at] = _without(self.events[: self.at], forget)
        self.at = 0
        self.failures = self.failures + 1
        self._changed(0)

    def forget(self, positions: Collection[Position]) -> None:
        """Before the replay starts, drop the events at these positions."""
        self.events = _without(self.events, lambda event: event.of in positions)
        for position in positions:
            self.ahead.pop(position, None)
            self.errors.pop(position, None)
        self._changed(0)

    def retract(self, position: Position) -> None:
        """Drop an event that this run has observed, together with the later ones."""
        index = next((index for index, event in enumerate(self.events[: self.at]) if event.of == position), None)
        if index is not None:
            del self.events[index : self.at]
            self.at = index
            self._changed(index)
            self.due = True

    def forget_calls(self, should_drop: Callable[[RecordedCall], bool]) -> None:
        """Drop calls that have not started. The journal is rewritten, but the effect ledger keeps its pages."""
        self.calls[:] = [call for call in self.calls if not should_drop(call)]
        self._journal = self._unwritten()
        self._journal_pages = 0
        self._ledger.calls = 0

    def replace_last(self, position: Position) -> None:
        """Replace the last observed event, and any after it, with one at this position."""
        self.unfreeze()  # the next run must see this event, or it would end in the same way
        self.at -= 1
        self.events[self.at :] = [ReplayEvent(position, self.events[self.at].begun, raced=True)]
        self._changed(self.at)
        self.due = True

    def parked(self) -> None:
        """Restore the skipped events when the turn is parked: the operator may redeploy code that reaches them."""
        if self._before_skips is not None:
            self.drop_new_lines()
            self.events = self._before_skips
            self.at = 0
            self._changed(0)
            # A line that follows a missing event would end the script.
            positions = {event.of for event in self.events}
            for line in self.lines:
                line.after = tuple(position for position in line.after if position in positions)
            self.replace_lines(self.lines, is_urgent=False)

    def restore_lanes(self) -> None:
        """Move the records back to the lanes in which this run has found them, because its code does not fit them.

        A call with another date finds its record only by its place in its lane.
        """
        found = {call.position: call.traits.lane for call in reversed(self.calls)}
        latest = {call.position: call for call in self.calls}
        for position, call in latest.items():
            if call.traits.lane != found[position]:
                traits = msgspec.structs.replace(call.traits, lane=found[position])
                self.calls.append(msgspec.structs.replace(call, traits=traits))

    def _leave(self, event: ReplayEvent) -> None:
        self.ahead[event.of] -= 1
        if not self.ahead[event.of]:
            del self.ahead[event.of]

    def _changed(self, index: int) -> None:
        for written in (self._journal, self._ledger):
            written.events = min(written.events, index)
            written.stale = True
        self.due = self.due or self.pages > 0

    # --- writing it ---------------------------------------------------------------------------------------------------

    def write(self, journal: dict[Position, FinishedStep], message: bytes) -> None:
        """Append a page to the turn's journal. A run's first page is complete, and replaces those of earlier runs."""
        written = self._journal
        lengths = written.events, written.calls, written.times, written.reads
        if not written.stale and lengths == self._lengths() and written.lines == len((self._frozen or self).lines):
            return
        if not self._journal_pages and (REPLAY_HISTORY, self.name, 0, b"") in journal:
            for position in [position for position in journal if position[:2] == (REPLAY_HISTORY, self.name)]:
                del journal[position]
        page = FinishedStep(
            message, REPLAY_HISTORY, self.name, self._journal_pages, "done", self._page(written), "", b"", ""
        )
        journal[page.position] = page
        self._journal_pages += 1

    def for_ledger(self) -> tuple[int, bytes]:
        """The next page for the effect ledger, with its number. If it may not get there, call `lost`."""
        page = self._page(self._ledger)
        self.pages += 1
        self.due = False
        self._journal.stale = True
        return self.pages - 1, page

    def repeats(self, request_id: bytes, *, keeps_order: bool) -> None:
        """Have the effect ledger record that a request is sent again (`Page.repeated`)."""
        self._ledger.repeated += ((request_id, keeps_order),)
        self.due = True

    def lost(self) -> None:
        """Make the next page complete, because the effect ledger may not have received the last one."""
        self._ledger = self._unwritten()
        self.due = True

    def _unwritten(self) -> _Written:
        return _Written(failed_calls={**self.failed_calls}, actions={**self.actions})

    def _lengths(self) -> tuple[int, int, int, int]:
        return len((self._frozen or self).events), len(self.calls), len(self._timed), len(self.reads)

    def _page(self, written: _Written) -> bytes:
        stored = self._frozen or self
        first = written.events
        new = stored.events[first:], self.calls[written.calls :], self._timed[written.times :]
        reads = _items_after(self.reads, written.reads)
        written.events, written.calls, written.times, written.reads = self._lengths()
        failed_calls = list(written.failed_calls.items())
        written.failed_calls = {}
        written.stale = False
        requests = _items_after(self.requests, written.requests)
        written.requests = len(self.requests)
        script = None
        if self.script_origin is not None:
            script = ScriptPage(self.script_origin, written.lines, stored.lines[written.lines :])
            written.lines = len(stored.lines)
        contents = first, *new, reads, failed_calls, self.patches, requests
        actions = list(written.actions.items())
        written.actions = {}
        repeated = list(written.repeated)
        written.repeated = ()
        page = Page(
            self.pages,
            self.failures,
            self._past,
            *contents,
            script=script,
            standing=self.standing,
            actions=actions,
            repeated=repeated,
        )
        return encode(page)


def _pages_in(journal: Iterable[FinishedStep]) -> list[Page]:
    try:
        return [decode_page(entry.result) for entry in journal if entry.kind == REPLAY_HISTORY and entry.result]
    except msgspec.DecodeError:
        return []  # the run that reads this history logs the warning


def calls_in(journal: Iterable[FinishedStep]) -> list[RecordedCall]:
    """The calls in the replay histories of a turn's journal, including those inside steps."""
    return [call for page in _pages_in(journal) for call in page.calls]


def failed_calls_in(journal: Iterable[FinishedStep]) -> dict[Position, Step]:
    """The failures in the replay histories of a turn's journal."""
    return {position: step for page in _pages_in(journal) for position, step in page.failed_calls}


def actions_in(journal: Iterable[FinishedStep]) -> dict[Position, bytes]:
    """The encoded actions of sagas in a turn's journal."""
    return {position: action for page in _pages_in(journal) for position, action in page.actions}


def _items_after[T](items: dict[bytes, T], count: int) -> list[tuple[bytes, T]]:
    """All but the first `count` items. They are read from the end, so a page costs the same however many precede it."""
    return list(islice(reversed(items.items()), max(0, len(items) - count)))[::-1]


def _without(events: list[ReplayEvent], should_drop: Callable[[ReplayEvent], bool]) -> list[ReplayEvent]:
    """Filter out events, keeping the batch boundaries: if a batch's first event is dropped, the next one starts it."""
    kept: list[ReplayEvent] = []
    begins = False
    for event in events:
        begins = begins or not event.joins
        if not should_drop(event):
            kept.append(msgspec.structs.replace(event, joins=False) if begins and event.joins else event)
            begins = False
    return kept
