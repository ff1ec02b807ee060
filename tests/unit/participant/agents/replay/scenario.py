"""Plays a scenario of ``scenarios`` against the replay machine and the script, without asyncio.

A scenario starts with ``== title``. Each line is a command, and ``->`` gives the effects that it must return.
A name that starts with ``sleep`` or ``timeout`` is a timer of one second, and any other is a step.
``@.1`` after a name gives its lane.

What earlier runs have left:

    record NAME [FLAG...]     A step with a result. Flags: open, harmless, repeatable, edited, failed-attempt,
                              in:TIMEOUT.
    event NAME... after N     A batch of the replay history, delivered after N calls had started.
    script NAME...            The lines of a turn. With edited_script, other code has written them.

What the driver reports:

    start NAME...             The handler makes these calls, or sets these timers.
    finish NAME [HOW]         HOW: alone, with-error or in-doubt. A timer expires.
    abandon NAME
    cancel [HOW]              HOW: nested-replay, or in-saga. A step whose name starts with ``pay`` is a side effect.
    idle [FLAG...]            Flags: io, stalled, held, cleanup, commit, unmatched, and for:SECONDS to poll that long.
    fail NAME                 The attempt ends with this step's error, or by this timeout.
    request NAME, proceed     The handler asks for this, or would do something new.
    accept, committed, closed

``history`` shows the events, with ``+`` between those of a batch. ``inspected`` shows the details that the machine has
asked for at the latest ``idle``.
"""

from participant.agents.mailbox.cancelling import CANCELLATION
from participant.agents.replay import events
from participant.agents.replay.attempt import Attempt
from participant.agents.replay.binding import Sort
from participant.agents.replay.earlier import EarlierRuns
from participant.agents.replay.history import (
    LIMIT,
    PAUSE,
    Page,
    RecordedCall,
    RecordedTimeout,
    ReplayEvent,
    ReplayHistory,
    Traits,
)
from participant.agents.replay.lines import Line, Origin
from participant.agents.replay.machine import ReplayMachine
from participant.agents.replay.script import Departure, Script
from participant.agents.replay.unreached import Situation, Unreached
from participant.agents.steps.matching import Matcher

POLL_SECONDS = 0.02


def position_of(word):
    name, _, lane = word.partition("@")
    if name == "cancellation":
        return CANCELLATION
    for prefix, kind in (("sleep", PAUSE), ("timeout", LIMIT)):
        if name.startswith(prefix):
            return kind, lane, int(name.removeprefix(prefix) or 0), b""
    return "step", name, 0, b""


def name_of(position):
    kind, name, number, _ = position
    if kind in {PAUSE, LIMIT}:
        return ("sleep" if kind == PAUSE else "timeout") + str(number or "") + (name and f"@{name}")
    return "cancellation" if position == CANCELLATION else name


def line_of(word):
    name, _, lane = word.partition("@")
    return Line(lane, Sort.READING if name == "now" else Sort.WAIT, name)


class Step(events.Wait):
    is_simple_step = True


class Past:
    """The records of a scenario. Every run has the same input."""

    called_anew = frozenset()
    code_version = 1
    history_digest = 0
    exist = True

    def __init__(self, records, recorded_events, earlier, failures):
        self.earlier = earlier
        self.history = ReplayHistory([Page(0, failures, 0, 0, recorded_events, records, [])], [], failures, 0)
        self.matcher = Matcher(records, by_order=False)
        self.journal = {}
        self.waits_reached = set()
        self.has_other_code = not all(self.is_current(record.traits) for record in records)

    def is_current(self, traits):
        return traits.code_version == self.code_version

    def is_harmless(self, record):
        return record.traits.harmless

    def is_behind(self, calls_started):
        return bool(self.matcher.unmatched)

    def was_started(self, position):
        return position in self.earlier.tokens

    def has_succeeded(self, position):
        return position in self.earlier.ranks

    def has_same_input(self, traits):
        return True

    def follows_unseen_error(self, traits):
        return False

    def unreached_requests(self):
        return iter(())


class Scenario:
    """Has one method for each command."""

    def __init__(self, text):
        self.machine = ReplayMachine()
        self.failures = int("failed-attempt" in text)
        self.records = []
        self.events = []
        self.lines = []
        self.script_version = Past.code_version
        self.earlier = EarlierRuns()
        self.past = None
        self.attempt = Attempt()
        self.waits = {}
        self.numbers = {}
        self.now = 1.0
        self.cancelled_how = ""
        self.asked = []

    def load(self):
        """The first report of the driver ends the list of what earlier runs have left."""
        if self.past is not None:
            return
        self.past = Past(self.records, self.events, self.earlier, self.failures)
        situation = Situation(is_cancelled=False, is_automatic_retry=bool(self.failures))
        self.unreached = Unreached(self.past, lambda: situation)
        self.run_script = None
        if self.lines:
            self.past.history.lines = self.lines
            self.past.history.script_origin = Origin(0, 0, self.script_version)
            self.run_script = Script(self.unreached, is_restarted=False)
        self.machine.use_records(self.unreached, self.run_script, has_same_past=False)

    def step(self, event):
        self.load()
        return self.machine.step(event, self.now)

    def record(self, name, *flags):
        position = position_of(name)
        traits = Traits(
            b"",
            "",
            name.partition("@")[2],
            repeatable="repeatable" in flags,
            failed_attempts=0 if "failed-attempt" in flags else self.failures,
            history_digest=0,
            input_digest=0,
            harmless="harmless" in flags or "repeatable" in flags,
            code_version=2 if "edited" in flags else 1,
            timeouts=tuple(RecordedTimeout(position_of(flag[3:]), 1.0) for flag in flags if flag.startswith("in:")),
        )
        self.records.append(RecordedCall(position, b"", traits))
        self.earlier.tokens[position] = name
        if "open" not in flags:
            self.earlier.ranks[position] = len(self.earlier.ranks), b""
            self.earlier.ended.add(position)

    def event(self, *words):
        *names, _, calls = words
        for index, name in enumerate(names):
            self.events.append(ReplayEvent(position_of(name), int(calls), joins=index > 0, seconds=1.0))
        self.earlier.event_count = len(self.events)

    def script(self, *names):
        self.lines = [line_of(name) for name in names]

    def edited_script(self, *names):
        self.script(*names)
        self.script_version += 1

    def request(self, name):
        self.load()
        departure = self.run_script.request(line_of(name), is_ordered=True)
        return departure and (departure,)

    def proceed(self):
        self.load()
        unreached = self.run_script.next_line()
        return unreached and (Departure(unreached, wanted=None),)

    def accept(self):
        self.load()
        self.run_script.accept(None)

    def start(self, *names):
        for name in names:
            wait = self.waits[name] = (events.Wait if name.startswith(("sleep", "timeout")) else Step)(
                position_of(name), 1.0
            )
            if wait.position[0] != "step":
                self.step(events.TimerSet(wait))
                continue
            self.step(events.CallStarted())
            self.numbers[name] = self.machine.calls_started
            self.past.matcher.unmatched.pop(wait.position, None)
            wait.rank = self.earlier.ranks.get(wait.position, (None,))[0]
            self.step(events.CallAwaited(wait))

    def finish(self, name, how=""):
        wait = self.waits[name]
        wait.parks = wait.needs_operator = how == "in-doubt"
        wait.has_acted = name.startswith("pay") and how in {"", "alone"}
        if how == "with-error":
            wait.error = b"error"
            self.attempt.raised.append((ConnectionError(), wait.position))
        elif name in self.numbers:
            self.attempt.pin(self.numbers[name])
        return self.step(events.FinishedAlone(wait) if how == "alone" else events.Finished(wait))

    def abandon(self, name):
        return self.step(events.Abandoned(self.waits[name]))

    def cancel(self, how=""):
        self.cancelled_how = how
        return self.step(events.CancellationRequested(events.Wait(CANCELLATION)))

    def details(self, flags):
        is_replaying = self.cancelled_how == "nested-replay"
        running = self.machine.calls.keys() - self.machine.ready
        return events.Details(
            unmatched_lanes={""},
            waits_for_io="io" in flags,
            has_cleanup_call="cleanup" in flags,
            edited_timeouts={},
            nested_runs=events.NestedRuns.REPLAYING if is_replaying else events.NestedRuns.CAUGHT_UP,
            continued_after_commit=False,
            waits_for_effects=self.cancelled_how != "in-saga",
            is_acting=any(name_of(call).startswith("pay") for call in running),
            has_acted=any(wait.has_acted for wait in self.waits.values()),
        )

    def report_idle(self, flags):
        idle = events.Idle(
            has_unmatched="unmatched" in flags,
            has_stalled="stalled" in flags,
            has_held="held" in flags,
            wants_commit="commit" in flags,
        )
        while (effects := self.step(idle)) and isinstance(effects[0], events.Inspect):
            (request,) = effects
            idle.details.update({detail: self.details(flags)[detail] for detail in request.details})
        self.asked = [*idle.details]
        return effects

    def idle(self, *flags):
        end = self.now + sum(float(flag[4:]) for flag in flags if flag.startswith("for:"))
        while (effects := self.report_idle(flags)) and effects[-1] == events.Hold(poll=True) and self.now < end:
            self.now += POLL_SECONDS
        return effects

    def inspected(self):
        return " ".join(self.asked)

    def fail(self, name):
        errors = {position: error for error, position in self.attempt.raised}
        error = errors.get(position_of(name), TimeoutError())
        forget = self.attempt.drop_filter(error, self.unreached, self.machine.calls_started, is_permanent=False)
        return " ".join(["forget", *(name_of(event.of) for event in self.past.history.events if forget(event))])

    def committed(self):
        return self.step(events.Committed())

    def closed(self):
        return self.step(events.Closed())

    def history(self):
        return "".join(("+" if event.joins else " ") + name_of(event.of) for event in self.past.history.events).strip()


def describe(effect):
    match effect:
        case events.Deliver(wait) | events.Park(wait) | events.Restart(wait):
            return f"{type(effect).__name__.lower()} {name_of(wait.position)}"
        case events.Drop(dropped):
            return " ".join(["drop", *(name_of(event.of) for event in dropped)])
        case Departure(recorded):
            return f"halt at {recorded.name}"
        case events.Hold(poll):
            return "poll" if poll else "hold"
        case events.ReleaseHeld(cancel):
            return "cancel held" if cancel else "release held"
        case events.CancelCallees():
            return "cancel callees"
        case events.ReleaseStalled():
            return "release stalled"
    return type(effect).__name__.lower()


def play(text):
    """Return the commands with the effects that have come, and with the expected ones."""
    scenario = Scenario(text)
    expected, came = [], []
    for line in text.splitlines():
        command, _, effects = (part.strip() for part in line.partition("#")[0].partition("->"))
        if command:
            name, *words = command.split()
            result = getattr(scenario, name)(*words) or ()
            expected.append((command, effects))
            came.append((command, result if isinstance(result, str) else ", ".join(map(describe, result))))
    return came, expected
