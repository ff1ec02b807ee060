"""A replay asks for exactly what was recorded, or its turn is held. No I/O.

The *script* lists what a handler has asked for, in order. If a replay asks for the same, its turn cannot be told from
one that began on this code. The script is a part of the replay history.

Rules:
    * A request must equal the next line of its lane. ``intent=`` says what is compared, a ``repeatable`` or added step
      has no line, and ``ctx.patched`` keeps an open turn on its old lines.
    * A step that an edit has declared ``repeatable`` still reaches the line that it had, with the same arguments.
    * Tasks may start in any order, as over a set. So those that have asked for the same so far may swap their lanes.
    * A faster replay may make a call that its first run has not made before a timeout expired. Such an *early* call
      waits for that expiry, and counts only if it survives it.
    * Nothing new starts, and the turn does not end, before the run has reached all lines.
    * Until then it stores no change to the lines or the events. So a hold lasts, and the earlier code finds its past.
    * The table says which lines bind (`participant.agents.replay.binding`). The others are dropped.
    * A handler that restarts after a commit may make other requests on its way back, such as a login. On the same code
      only its answers bind then, and only a new side effect or its end must wait for them.
    * A line binds only as long as what has led to it. Another state, another reply or a forgotten error ends the script
      there, and so does an operator's decision. The matcher of steps then decides alone.
    * A timeout may be what is left until a deadline. So the same code gets the recorded length, whatever it asks for.
    * The script of an adopted turn (`participant.legacy.standing`) holds only edited code. Its release let a sleep or a
      send be random. If the same code asks with another length or other values, those are not compared again.

A sequential handler writes no page of its history. So a step's claim names its line, and restores that after a crash.
"""

from __future__ import annotations

from collections import defaultdict, deque
from functools import lru_cache
from itertools import takewhile
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from participant.agents.mailbox.cancelling import CLEANUP_SUFFIX
from participant.agents.replay.binding import Facts, Moment, Sort, binds
from participant.agents.replay.history import LIMIT, PAUSE, Standing
from participant.agents.replay.lines import Line, Origin
from participant.agents.replay.timeouts import enclosing_lanes
from participant.agents.steps.identity import Match, compare_values, decode_identity
from participant.effects.entries import Kind, plain_name
from participant.legacy.standing import is_of_earlier_release

if TYPE_CHECKING:
    from participant.agents.replay.history import ReplayEvent
    from participant.agents.replay.unreached import Unreached
    from participant.agents.steps.identity import Fingerprint
    from protocol.epochs.journal import Position

TIMEOUT: Final = "asyncio.timeout"
"""The name of the line of a workflow's timeout."""
_TIMEOUT_SLACK_SECONDS: Final = 1.0
"""asyncio passes on a deadline, so a pause of the process shortens the duration that is seen."""


class Departure(msgspec.Struct, frozen=True):
    """Where a run leaves its script."""

    recorded: Line
    wanted: Line | None
    """The request in its place. None: the run would go on without it."""
    is_omitted: bool = False
    """The request equals a later line, so the code seems to lack the recorded one."""


@lru_cache(maxsize=1024)
def step_name(name: str) -> str:
    """Return the name of a step's line."""
    return f"step {plain_name(name)}"


class Script:
    """Compares one run with the script of its turn, and extends that script.

    Args:
        unreached: The turn's other records.
        is_restarted: The handler has started from its top after a commit.
    """

    def __init__(self, unreached: Unreached, *, is_restarted: bool) -> None:
        self._unreached = unreached
        self._past = past = unreached.past
        self._history = history = past.history
        self._origin = Origin(past.history_digest, history.failures, past.code_version, is_restarted)
        self._by_lane: defaultdict[str, deque[Line]] = defaultdict(deque)
        """The lines that this run has yet to reach."""
        self.lines_left = 0
        self.seeks_answers = False
        """Whether the handler has restarted on the same code, and has yet to reach answered questions."""
        self._reached: dict[Line, None] = {}
        self._pending: list[Line] = []
        """New lines of a run that may still be held or parked. Its code may be the wrong one, so they are not kept."""
        self._early: dict[Line, Position] = {}
        """The early calls, each with the timeout that it waits for."""
        self._is_complete = False
        """Whether each call that an earlier run has started has a line."""
        self._recorded_replies: dict[Position, int] = {}
        self._causes: set[Position] = set()
        """The events that have led to recorded lines."""
        self._events_seen = 0
        self._replies: tuple[tuple[Position, int], ...] = ()
        self._suffix = ""
        self._facts: Facts = {"failed_attempt": False, "edited": False, "restarted": is_restarted, "same_input": True}
        if history.lines or past.earlier.only_claimed:
            self._load()
        if self.lines_left:
            history.freeze()
        else:
            history.set_script_origin(self._origin)

    # --- what binds ---------------------------------------------------------------------------------------------------

    def _load(self) -> None:
        history = self._history
        self._restore_claimed_lines()
        history.loaded_lines = set(history.lines)
        origin = history.script_origin
        if origin is None:
            return
        self._is_complete = True
        # Other code that restores a claim's line cannot name the version that has made it, and stores 0.
        if origin.code_version == 0 and self._has_made_last_step():
            origin = replace(origin, code_version=self._origin.code_version)
        self._facts |= {
            "failed_attempt": origin.failed_attempts != history.failures,
            "edited": origin.code_version != self._origin.code_version,
            "restarted": origin.is_restarted or self._origin.is_restarted,
            "same_input": origin.history_digest == self._origin.history_digest,
        }
        lines = []
        for line in history.lines:
            if not all(event in history.ahead for event in line.after):
                break
            lines.append(line)
            self._causes.update(line.after)
            self._recorded_replies.update(line.replies)
        self._keep_binding(lines, is_cancelled=False)

    def _has_made_last_step(self) -> bool:
        """Whether the running code has first made the script's last step."""
        earlier = self._past.matcher.earlier
        steps = (line for line in reversed(self._history.lines) if line.sort is Sort.STEP)
        record = next((earlier[line.position] for line in steps if line.position in earlier), None)
        return record is not None and self._past.is_current(record.traits)

    def _restore_claimed_lines(self) -> None:
        """Append the lines of the steps since the last page."""
        history = self._history
        expiries = self._expiries_after_lines() if self._past.earlier.only_claimed else ()
        for record in sorted(self._past.earlier.only_claimed, key=lambda claim: claim.traits.line):
            traits = record.traits
            identity = decode_identity(traits.identity)
            number, ids, random_numbers, *is_restarted = traits.line
            origin = history.script_origin or Origin(
                traits.history_digest, traits.failed_attempts, self._origin.code_version
            )
            if number == len(history.lines) and identity is not None and traits.history_digest == origin.history_digest:
                version = origin.code_version if self._past.is_current(traits) else 0
                history.script_origin = replace(origin, code_version=version, is_restarted=any(is_restarted))
                name = step_name(record.position[1])
                draws = ids, random_numbers
                line = Line(traits.lane, Sort.STEP, name, identity.arguments, 0, draws, record.position, expiries)
                history.lines.append(line)
                expiries = ()

    def _expiries_after_lines(self) -> tuple[Position, ...]:
        """Return the recorded timeouts that have expired after the last line."""
        history = self._history
        earlier = {event for line in history.lines for event in line.after}
        return tuple(event.of for event in history.events if event.of[0] == LIMIT and event.of not in earlier)

    def _keep_binding(self, unreached: list[Line], *, is_cancelled: bool) -> None:
        """Of the recorded lines that the run has not reached, keep these as far as they bind, and drop all others."""
        earlier = self._past.earlier
        binding: list[Line] = []
        leads_to_answer = False
        is_restart = self._facts["restarted"] and not self.is_edited
        for line in reversed(unreached):
            has_succeeded = line.position in earlier.ranks and line.position not in earlier.failed
            is_answer = line.sort is Sort.RECEIVE or (line.sort is Sort.QUESTION and has_succeeded)
            if is_restart:
                leads_to_answer = is_answer and not is_of_earlier_release(self._history)
            else:
                leads_to_answer |= is_answer
            facts: Facts = {
                **self._facts,
                "cancelled": is_cancelled and not line.lane.endswith(CLEANUP_SUFFIX),
                "started": self._has_started(line) or bool(binding),
                "succeeded": has_succeeded,
                "leads_to_answer": leads_to_answer,
            }
            if binds(Moment.DEPARTURE, line.sort, facts):
                binding.append(line)
        self._by_lane.clear()
        for line in reversed(binding):
            self._by_lane[line.lane].append(line)
        self.lines_left = len(binding)
        self.seeks_answers = is_restart and bool(binding)
        if self.seeks_answers:
            self._is_complete = False
            return  # the other lines stay until these are reached, since the run may yet be held
        if not binding:
            self._history.unfreeze()
        kept = {*binding, *self._reached}
        if len(kept) < len(self._history.lines):
            self._is_complete &= not any(self._has_started(line) for line in self._history.lines if line not in kept)
            self._history.replace_lines([line for line in self._history.lines if line in kept])

    def _has_started(self, line: Line) -> bool:
        # A question counts at once, because a rollback removes its record although a person may have seen it.
        if line.sort is Sort.STEP:
            earlier = self._past.earlier
            return line.position in earlier.ranks or line.position in earlier.open_arguments
        return line.sort is not Sort.READING

    @property
    def is_edited(self) -> bool:
        """Whether other code has written the script."""
        return self._facts["edited"]

    @property
    def is_lenient(self) -> bool:
        """Whether the run may leave the script, because its code has written it for an adopted turn."""
        return self._history.standing is Standing.ADOPTED and not self.is_edited

    def has_lines_after_wait(self) -> bool:
        """Whether a lane's latest request is a wait or a call that an earlier run has got past."""
        latest = {line.lane: line.sort for line in self._reached}
        return any(lines and latest.get(lane) in {Sort.WAIT, Sort.CALL} for lane, lines in self._by_lane.items())

    def unfinished_lanes(self) -> list[str]:
        """Return the lanes that have lines left."""
        return [lane.removesuffix(self._suffix) for lane, lines in self._by_lane.items() if lines]

    def next_line(self, lane: str | None = None) -> Line | None:
        """Return the first line that the run has yet to reach, in one lane or in any."""
        if lane is not None:
            return next(iter(self._by_lane.get(lane + self._suffix, ())), None)
        heads = {lines[0] for lines in self._by_lane.values() if lines}
        return next((line for line in self._history.lines if line in heads), None) if heads else None

    # --- what the run does --------------------------------------------------------------------------------------------

    def request(
        self, line: Line, *, is_ordered: bool, expiry: ReplayEvent | None = None, calls_before: int = 0
    ) -> Departure | None:
        """Compare a request with the script, or append it. An early call is passed again if it survives its timeout.

        Args:
            line: The request.
            is_ordered: False for threads, which make theirs in any order.
            expiry: The next recorded expiry of a timeout that is open around the request.
            calls_before: How many calls the run has made.
        """
        history = self._history
        has_survived = bool(self._early) and self._early.pop(line, None) is not None
        if not has_survived:
            line.lane += self._suffix
        is_of_task = line.lane != self._suffix
        if self.lines_left and is_of_task and not (self.seeks_answers or self._has_line(line, is_ordered=is_ordered)):
            # An early call has no line, and must not take an equal one from outside its timeout.
            is_early = expiry is not None and self._is_early(line, expiry, calls_before, is_ordered=is_ordered)
            self._find_lane(line, within=expiry.of[1] if expiry and is_early and not has_survived else "")
        if expiry and not has_survived and self._is_early(line, expiry, calls_before, is_ordered=is_ordered):
            self._early[line] = expiry.of
            return None
        if self._events_seen != history.at:
            events = history.events[self._events_seen : history.at]
            line.after = tuple([event.of for event in events if event.of[0] != PAUSE])
            self._events_seen = history.at
        line.replies, self._replies = self._replies, ()
        if self.seeks_answers:
            self._seek_answer(line)
            return None
        if self.lines_left and (lines := self._by_lane[line.lane]):
            if not is_ordered:
                recorded = next((other for other in lines if _is_same(other, line)), None)
            elif _fits(lines[0], line):
                recorded = lines[0]
            elif lines[0].name == line.name == TIMEOUT and lines[0].draws == line.draws and not self.is_edited:
                recorded = lines[0]
                line.is_accepted = True
            elif self.is_lenient and lines[0].name == line.name:
                recorded = lines[0]
                line.varies = True
            else:
                is_omitted = not _is_same(lines[0], line) and any(_is_same(later, line) for later in lines)
                return Departure(lines[0], line, is_omitted)
            if recorded is not None:
                self._reach(recorded, line)
                return None
        self._pending.append(line)
        self.keep_pending()
        return None

    def _seek_answer(self, line: Line) -> None:
        """Note a request of a restarted handler. Once it has come to all answers, its requests replace the script."""
        self._pending.append(line)
        answers = (recorded for lines in self._by_lane.values() for recorded in lines)
        recorded = next((answer for answer in answers if _is_same(answer, line)), None)
        if recorded is None:
            return
        self._by_lane[recorded.lane].remove(recorded)
        self.lines_left -= 1
        line.position = recorded.position
        if not self.lines_left:
            self.end()
            self._history.replace_lines(self._pending)
            self._reached.update(dict.fromkeys(self._pending))
            self._pending = []

    def _is_early(self, line: Line, expiry: ReplayEvent, calls_before: int, *, is_ordered: bool) -> bool:
        """Whether the recorded run has seen this expiry before it could make this request."""
        if line.sort in {Sort.SEND, Sort.READING}:
            return False
        if line.sort is Sort.WAIT and self._has_line(line, is_ordered=is_ordered):
            return False  # not every wait can be put off and passed again
        lines = self._history.lines
        before = set(takewhile(lambda recorded: expiry.of not in recorded.after, lines))
        own = [recorded for recorded in self._by_lane[line.lane] if recorded in before]
        # A restarted handler may make other requests, so only its answers tell what has come before the expiry.
        if any((is_ordered and not self.seeks_answers) or _is_same(recorded, line) for recorded in own):
            return False
        covers_expiry = self._is_complete or (len(before) < len(lines) and not self.seeks_answers)
        # Otherwise the line may have been dropped, and only the number of calls can tell.
        return covers_expiry or calls_before >= expiry.begun

    def has_line_of(self, line: Line, position: Position, arguments: Fingerprint) -> bool:
        """Whether the run has yet to reach a line for this ``repeatable`` step, with its record at this position."""
        unreached = (recorded for lines in self._by_lane.values() for recorded in lines)
        # The position is not enough: an added or moved step takes that of the next call of the same function.
        return any(
            recorded.position == position and _is_same(recorded, line) and _may_have_arguments(recorded, arguments)
            for recorded in unreached
        )

    def is_early(self, line: Line) -> bool:
        """Whether a call has been put off, and must be passed to `request` again before it starts."""
        return line in self._early

    def awaits_expiry(self, line: Line) -> bool:
        """Whether the timeout of an early call is yet to expire."""
        return self._early.get(line) in self._history.ahead

    def _has_line(self, line: Line, *, is_ordered: bool) -> bool:
        lines = self._by_lane[line.lane]
        if is_ordered:
            return bool(lines) and _fits(lines[0], line)
        return any(_is_same(recorded, line) for recorded in lines)

    def _find_lane(self, line: Line, within: str) -> None:
        """If a task's request is not its next line, take a lane that fits all its requests, among those `within`."""
        own = self._by_lane[line.lane]
        lanes_ahead = {pending.lane for pending in self._pending}
        if (own and _fits(own[0], line)) or line.lane in lanes_ahead:
            return
        reached: defaultdict[str, list[Line]] = defaultdict(list)
        for earlier in self._reached:
            reached[earlier.lane].append(earlier)
        asked = reached[line.lane]
        fitting = []
        for lane, lines in self._by_lane.items():
            if lane in {line.lane, self._suffix, *lanes_ahead} or len(reached[lane]) > len(asked):
                continue
            if within and within not in enclosing_lanes(lane):
                continue
            recorded = [*reached[lane], *lines]
            # The request may also be new, if the other lane had come no further.
            may_be_new = bool(own and asked) and len(recorded) == len(asked)
            if (may_be_new or len(recorded) > len(asked)) and all(map(_fits, recorded, [*asked, line], strict=False)):
                fitting.append((may_be_new, lane))
        if fitting:
            self._swap_lanes(line.lane, min(fitting)[1], reached)

    def _swap_lanes(self, first: str, second: str, reached: dict[str, list[Line]]) -> None:
        """Give each of two tasks the other's lines. Each keeps the number of lines that it has reached."""
        recorded = {lane: [*reached[lane], *self._by_lane[lane]] for lane in (first, second)}
        for line in (*reached[first], *reached[second]):
            del self._reached[line]
        for lane, lines in ((first, recorded[second]), (second, recorded[first])):
            for line in lines:
                line.lane = lane
            count = len(reached[lane])
            self._reached.update(dict.fromkeys(lines[:count]))
            self._by_lane[lane] = deque(lines[count:])
        self._history.replace_lines(self._history.lines)

    def _reach(self, recorded: Line, line: Line) -> None:
        self._by_lane[line.lane].remove(recorded)
        self._reached[recorded] = None
        self.lines_left -= 1
        line.position = recorded.position
        if line.varies or (line.is_accepted and not recorded.is_accepted):
            recorded.varies |= line.varies
            recorded.is_accepted |= line.is_accepted
            self._history.replace_lines(self._history.lines)
        line.is_accepted = recorded.is_accepted
        if line.is_accepted and line.name == TIMEOUT:
            line.seconds = recorded.seconds
        # Another lane may have been the first to follow an expiry this time. This line still does not precede it.
        line.after += tuple(event for event in recorded.after if event[0] == LIMIT and event not in line.after)
        # A crash loses events, and an edit may add or remove a repeatable step.
        if (recorded.after, recorded.replies) != (line.after, line.replies):
            recorded.after, recorded.replies = line.after, line.replies
            self._history.replace_lines(self._history.lines, is_urgent=False)
        if not self.lines_left:
            self._history.unfreeze()
            self._history.set_script_origin(self._origin)
            self.keep_pending()

    def must_wait(self, line: Line) -> bool:
        """Whether a request is new, and other lanes have yet to reach their lines."""
        return bool(self.lines_left) and line in self._pending

    def keep_pending(self) -> None:
        """Add the new lines to the history, once the run has replayed all that it had."""
        history = self._history
        if not self._pending or self.lines_left:
            return
        may_be_wrong_code = self._past.exist and not history.is_code_accepted
        if may_be_wrong_code and (history.ahead or self._unreached.exist(Moment.COMMIT)):
            return
        # A step's claim restores only its own line, and only if that has followed the others without a gap.
        is_restorable = len(self._pending) == 1 and self._pending[0].sort is Sort.STEP
        history.due = history.due or not is_restorable or self._pending[0].position is not None
        history.lines += self._pending
        self._reached.update(dict.fromkeys(self._pending))
        self._pending.clear()

    def reply(self, position: Position, checksum: int) -> None:
        """Note a reply or a message. After a rollback it may be another, which may rightly lead elsewhere."""
        self._replies += ((position, checksum),)
        if self.lines_left and self._recorded_replies.get(position, checksum) != checksum:
            self.end()

    def new_result(self, position: Position) -> None:
        """Note that a step has run, or a question was answered. It may have done so before, if its record is lost."""
        if self.lines_left and position in self._causes and position[0] in {Kind.STEP, Kind.QUESTION}:
            is_replaced = position in self._past.matcher.unmatched  # by a step with another name, which is an edit
            if not is_replaced:
                self.end()

    def cancel(self) -> None:
        """Note that the handler receives its cancellation. What it asks for from now on is its cleanup."""
        self._suffix = CLEANUP_SUFFIX
        if self.lines_left:
            left = {line for lines in self._by_lane.values() for line in lines}
            self._keep_binding([line for line in self._history.lines if line in left], is_cancelled=True)

    def end(self) -> None:
        """Drop the lines that the run has not reached."""
        self._keep_binding([], is_cancelled=False)
        self._history.set_script_origin(self._origin)

    def accept(self, wanted: Line | None) -> None:
        """End the script at an operator's decision, and continue it with the request that has departed from it."""
        self.end()
        if wanted is not None:
            self._pending.append(wanted)
        self.keep_pending()

    def attempt_failed(self) -> None:
        """Drop the sends between the last event and the handler's error. They may only have reported that error."""
        history = self._history
        if self.lines_left or self._pending or self._events_seen != history.at:
            return
        count = len(history.lines)
        while count and history.lines[count - 1].sort is Sort.SEND:
            count -= 1
            if history.lines[count].after:
                break
        if count < len(history.lines):
            history.replace_lines(history.lines[:count])


def _fits(recorded: Line, line: Line) -> bool:
    return _is_same(recorded, line) and recorded.draws == line.draws


def _may_have_arguments(recorded: Line, arguments: Fingerprint) -> bool:
    """Whether a line may have a ``repeatable`` step's arguments. Those are not searched for today's date."""
    if recorded.values is None or recorded.values.variables is not None:
        return True
    return compare_values(recorded.values, arguments) is not Match.DIFFERENT


def _is_same(recorded: Line, line: Line) -> bool:
    if recorded.varies or recorded.is_accepted or line.is_accepted:
        return recorded.name == line.name
    slack = _TIMEOUT_SLACK_SECONDS if line.name == TIMEOUT else 0.0
    if recorded.name != line.name or abs(recorded.seconds - line.seconds) > slack:
        return False
    if recorded.values is None or line.values is None:
        return True
    return compare_values(recorded.values, line.values) is not Match.DIFFERENT
