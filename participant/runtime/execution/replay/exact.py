"""Reports a handler's requests to its script, and holds the turn if they depart from it.

`participant.agents.replay.script` has the rules. A step that contains steps has a script of its own, whose hold stops
the whole turn. An adapter's chat or step has none, and neither has an undo command, whose code is Cleancut's own. Nor
has a turn whose message has changed, because its batch has lost records.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Final, cast

from participant.agents.calls.answers import rejection_in
from participant.agents.mailbox.cancelling import COMPENSATION_LANE
from participant.agents.replay import acceptance, variation
from participant.agents.replay.binding import Sort
from participant.agents.replay.ends import Cause, End
from participant.agents.replay.lines import Line
from participant.agents.replay.script import Departure, Script, step_name
from participant.agents.steps.nested import top_of
from participant.agents.steps.rules import AskCall, StepCall
from participant.agents.steps.spec import NO_SPEC, spec_of
from participant.effects.entries import plain_name
from protocol import checks

if TYPE_CHECKING:
    from collections.abc import Callable

    from participant.agents.context import Context
    from participant.agents.steps.identity import Fingerprint
    from participant.agents.steps.rules import Call
    from participant.runtime.execution.replay.call_executor import Work
    from participant.runtime.execution.replay.operation import Operation
    from participant.runtime.execution.replay.run import HandlerRun
    from participant.runtime.execution.workflows.exchanges import Exchanges
    from protocol.epochs.journal import Position

_UNITS: Final = (("d", 86_400), ("h", 3_600), ("min", 60))


class ExactReplay:
    """The script of one run of a handler or of a step's function."""

    def __init__(self, run: HandlerRun) -> None:
        self._run = run
        self.script: Script | None = None
        """None until the records are loaded."""
        self._before_load: list[Callable[[], None]] = []
        self._steps: dict[Line, StepCall] = {}
        """The steps that have yet to be compared with their lines."""
        self._has_left_script = False
        self.after_replay: dict[str, Callable[[], None]] = {}
        """By what they publish. Once the run has reached all lines, each is called until it removes itself."""

    @property
    def _is_held(self) -> bool:
        return self._run.end is not None and self._run.end.cause is Cause.HELD

    @property
    def loaded_script(self) -> Script:
        """The script, for callers that come after `load`."""
        assert self.script is not None, "nothing starts or is delivered before the records are loaded"
        return self.script

    def load(self) -> Script:
        """Read the script from the loaded records."""
        run = self._run
        context = run.context
        # A workflow commits only between the runs of its function, so it never restarts halfway.
        is_restarted = bool(context.commit_count) and not (context.is_workflow or context.within or run.follows_commit)
        self.script = Script(run.unreached, is_restarted=is_restarted)
        return self.script

    def report_early_requests(self) -> None:
        """Compare the requests that were made while the records were loading."""
        for report in self._before_load:
            report()
        self._before_load.clear()

    # --- requests -----------------------------------------------------------------------------------------------------

    def request(self, sort: Sort, name: str, values: Fingerprint | None = None, seconds: float = 0.0) -> Line:
        """Report what the running task asks for. Raises `asyncio.CancelledError` if the turn is held."""
        return self._request(self._new_line(sort, name, values, seconds))

    def _request(self, line: Line) -> Line:
        self._once_loaded(partial(self._compare, line, is_ordered=not self._run.has_threads))
        if line.varies:
            self._warn_of_departure(line)
        return line

    def _new_line(self, sort: Sort, name: str, values: Fingerprint | None, seconds: float = 0.0) -> Line:
        run = self._run
        lane = run.context.current_lane()
        line = Line(lane.name, sort, name, values, seconds, lane.draws())
        is_first_run = self.script is not None and not run.records.top.exist  # only a held turn can be accepted
        if not is_first_run and (journal := run.context.host.journals.get(run.context.turn_id)):
            line.is_accepted = acceptance.is_accepted(journal, run.records.code_version, name)
        return line

    def _once_loaded(self, report: Callable[[], None]) -> None:
        if self.script is None and self._run.store.load() is None:
            self._before_load.append(report)
        else:
            report()
        if self._run.end is not None and self._is_held:
            raise asyncio.CancelledError

    def _compare_if_recorded(self, line: Line, position: Position, arguments: Fingerprint, *, is_ordered: bool) -> None:
        if self.loaded_script.has_line_of(line, position, arguments):
            self._compare(line, is_ordered=is_ordered)

    def request_call(self, call: Call) -> None:
        """Report a step or a question, and set its `Call.line` if it has one."""
        assert call.identity is not None, "it has been identified"
        values = None if call.diverged == "replay" else call.identity.arguments
        if isinstance(call, AskCall):
            call.line = self.request(Sort.QUESTION, "ctx.ask", values, (call.timeout_ns or 0) / 1e9)
        elif isinstance(call, StepCall) and not call.repeatable:
            spec = spec_of(call.function)
            if spec is NO_SPEC or spec.wrapped_call is not None:  # an adapter's steps follow its framework's records
                line = self._new_line(Sort.STEP, step_name(call.name), values)
                line.is_accepted = line.is_accepted and variation.may_keep_record(call)
                if self.script is None or self.script.lines_left:
                    self._steps[line] = call
                call.line = self._request(line)
        elif isinstance(call, StepCall) and (self.script is None or self.script.lines_left):
            # Earlier code may not have declared it repeatable. That declaration is the remedy for many stops.
            line = self._new_line(Sort.STEP, step_name(call.name), values)
            compare = partial(self._compare_if_recorded, line, call.position, call.identity.arguments)
            self._once_loaded(partial(compare, is_ordered=not self._run.has_threads))

    def in_order(self, line: Line, operation: Operation, work: Work) -> Work:
        """Return the work of a request. If that is new, it first waits until the run has reached all lines."""
        script = self.script
        operation.is_early = script is not None and script.is_early(line)
        if script is not None and not script.lines_left and not operation.is_early:
            return work

        async def after_replay() -> object:
            script = self.loaded_script
            if script.is_early(line):
                operation.is_early = True  # the records may have loaded only now
                await self.request_after_expiry(line, operation)
                operation.is_early = False
            if script.must_wait(line) and (not script.seeks_answers or await self._is_new_step(operation)):
                await self.before(line, operation)
            return await work()

        return after_replay

    async def _is_new_step(self, operation: Operation) -> bool:
        context = self._run.context
        assert context.host.steps is not None, "the turn has records"
        call = operation.call
        if not isinstance(call, StepCall) or self._run.records.was_started(call.position):
            return False
        return not await context.host.steps.has_begun(context, call.position)  # with a key, in any turn

    def is_early(self, line: Line) -> bool:
        """Whether a faster replay has made this request before a timeout that its first run saw first."""
        return self.script is not None and self.script.is_early(line)

    async def request_after_expiry(self, line: Line, operation: Operation | None) -> None:
        """Wait for the timeout that an early call has overtaken, which usually cancels it. If not, report it again."""
        run = self._run
        await run.stall(operation, lambda: not self.loaded_script.awaits_expiry(line), is_idle=True)
        run.cancel_if_over()
        self._compare(line, is_ordered=not run.has_threads)
        if self._is_held:
            raise asyncio.CancelledError

    @property
    def is_behind(self) -> bool:
        """Whether the run has yet to reach lines that bind it."""
        return self.script is not None and bool(self.script.lines_left)

    async def before(self, wanted: Line | str, operation: Operation | None = None) -> None:
        """Let the handler's other tasks reach their lines. If they do not, hold the turn.

        `wanted` is the request that would continue, or else says what the code would do.
        """
        run = self._run
        if self.is_behind and not run.sequencer.closed:
            await run.stall(operation, lambda: not self.is_behind, is_idle=True)
            run.cancel_if_over()
            self.require_all(wanted)

    def require_all(self, wanted: Line | str) -> None:
        """Hold the turn unless the run has reached all lines."""
        if not self._run.sequencer.closed:
            if (unreached := self.loaded_script.next_line()) is not None:
                self._depart(Departure(unreached, wanted=None), wanted)
            self._after_comparison()
        if self._run.end is not None and self._is_held:
            raise asyncio.CancelledError

    def refuse_message(self, name: str) -> None:
        """Hold a workflow whose edited filter refuses the message that an earlier run has received there."""
        if self.script is not None and self.script.is_edited and not self._leave_if_accepted(None):
            problem = f"has received a {name} that the where= of this code refuses"
            self._hold_for_edit(f"{problem}. Keep the old filter under `if not ctx.patched(NAME):`")
            raise asyncio.CancelledError

    def refuse_reply(self, name: str) -> None:
        """Hold a workflow that would reply otherwise than it has, even where its script no longer binds."""
        if not self._leave_if_accepted(None):
            problem = f"has answered a {name}, and would now give another answer"
            if self.script is not None and not self.script.is_edited:
                self._hold_same_code(problem, variation.difference_id(self._run.context.self_id, problem))
            else:
                self._hold_for_edit(f"{problem}. Keep the old answer under `if not ctx.patched(NAME):`")
            raise asyncio.CancelledError

    # --- holding ------------------------------------------------------------------------------------------------------

    def _compare(self, line: Line, *, is_ordered: bool) -> None:
        run = self._run
        sequencer = run.sequencer
        if sequencer.closed:
            return
        timeouts = sequencer.timeouts_around(line.lane)
        expiry = run.history.next_expiry(timeouts) if timeouts else None
        script = self.loaded_script
        if departure := script.request(
            line, is_ordered=is_ordered, expiry=expiry, calls_before=sequencer.calls_started
        ):
            self._depart(departure)
        self._after_comparison()

    def _depart(self, departure: Departure, wanted: Line | str = "") -> None:
        """Hold the turn, unless it may leave its script."""
        script = self.loaded_script
        if self._run.step is not None and self._run.step.predates_cancellation:
            script.accept(departure.wanted)  # the function is cleaning up
        elif script.is_lenient:
            self._warn_of_departure(departure.recorded)
            script.accept(departure.wanted)
        elif self._is_accepted_order(departure):
            script.accept(departure.wanted)
        elif not self._leave_if_accepted(departure.wanted):
            self._hold_for(departure, wanted)

    def _after_comparison(self) -> None:
        if self._run.records.adoption is not None:
            self._run.save_adoption()
        if self.after_replay and not (self._is_held or self.is_behind):
            for publish in [*self.after_replay.values()]:
                publish()

    def _warn_of_departure(self, line: Line) -> None:
        context = self._run.context
        mistake = (
            f"{line.name} of {context.self_id} differs from run to run. Let it depend only on state, messages, "
            "ctx.now(), ctx.random and the results of steps"
        )
        context.waives(checks.EXACT_REPLAY, mistake)

    def _leave_if_accepted(self, wanted: Line | None) -> bool:
        """End the script, if an operator has accepted this code. Return whether the run may continue."""
        run = self._run
        journal = run.context.host.journals.get(run.context.turn_id, {})
        if not self._has_left_script and acceptance.use(journal, run.records.code_version, run.history):
            self._has_left_script = True
            self.loaded_script.accept(wanted)
        return self._has_left_script

    def _is_accepted_order(self, departure: Departure) -> bool:
        """A set has another order in each process. The matcher gives each step its own record, so no guess is made."""
        run = self._run
        if self.loaded_script.is_edited or not _is_reordered(departure):
            return False
        journal = run.context.host.journals.get(run.context.turn_id, {})
        if not acceptance.is_accepted(journal, run.records.code_version):
            return False
        acceptance.use(journal, run.records.code_version, run.history)
        return True

    def _hold_for(self, departure: Departure, wanted: Line | str) -> None:
        recorded, line = departure.recorded, departure.wanted
        is_moved = isinstance(wanted, Line) and wanted.name == recorded.name
        wanted = f"continue with {wanted.name}" if isinstance(wanted, Line) else wanted
        agent = self._run.context.self_id
        parts = recorded.name, wanted if line is None else line.name, str(departure.is_omitted)
        if self.loaded_script.is_edited:
            problem = self._explain(departure, wanted, is_moved=is_moved)
            self._hold_for_edit(problem, variation.difference_id(agent, "edit", *parts))
        elif line is None or departure.is_omitted or (recorded.name, recorded.draws) != (line.name, line.draws):
            self._hold_same_code(self._explain_path(departure, wanted), variation.difference_id(agent, *parts))
        else:
            self._hold_for_values(recorded, line)

    def _hold_for_edit(self, problem: str, difference: str = "") -> None:
        self._hold(f"{problem}, or deploy the code that the turn has run on", difference)

    def _hold_same_code(self, problem: str, difference: str) -> None:
        problem = (
            f"{problem}. {variation.VARIES}. {variation.PREVENTION}. To let all turns with this difference continue, "
            f"run {variation.release_command(difference)}. A step that has no equal record may then wait for a decision"
        )
        steps = self._run.context.host.steps
        if steps is not None and steps.histories.incarnation() > 1:
            problem += ". If a rollback has changed its input, accept, and then decide on its steps"
        self._hold(problem, difference)

    def _hold_for_values(self, recorded: Line, line: Line) -> None:
        """Hold the same code, which makes the recorded request with other values or another length."""
        run = self._run
        step = self._steps.get(line)
        change = "other values" if step is None else variation.describe_arguments(step, self._shown(recorded))
        if recorded.seconds != line.seconds:
            problem = f"has recorded {_with_length(recorded)}, but now asks for {_with_length(line)}"
        else:
            problem = f"has recorded {recorded.name}, but now gives it {change}"
        # A call or a question has no rule that would notice a record which was given to the wrong one.
        may_keep = line.sort in {Sort.SEND, Sort.WAIT}
        if step is not None and variation.may_keep_record(step):
            may_keep = variation.differs_only_in_texts(step, self._shown(recorded))
        if may_keep and self._has_same_input():
            difference = variation.difference_id(run.context.self_id, line.name)
            self._hold(f"{problem}. {variation.VARIES}. {variation.advise_keeping(difference)}", difference, line.name)
        else:
            self._hold_same_code(problem, variation.difference_id(run.context.self_id, line.name, "values"))

    def _has_same_input(self) -> bool:
        """False if a rollback has given the turn another message, for which other values are right."""
        records = self._run.records
        evidence = [records.has_same_input(call.traits) for call in records.matcher.earlier.values()]
        evidence += map(records.has_same_input, records.history.requests.values())
        return not evidence or any(evidence)

    def _hold(self, problem: str, difference: str, varying: str = "") -> None:
        run = self._run
        if not run.sequencer.closed:  # otherwise it has stopped for another cause, which stands
            run.note_end(End(Cause.HELD))
        context = top_of(run.context)
        # To ``ctx.patched``, a call that this run has only wanted would look like a line that old code has passed.
        earlier = run.records.matcher.earlier
        run.history.forget_calls(lambda call: call.position not in earlier and not call.traits.repeatable)
        assert context.host.caller is not None, "turns have a scheduler"
        holds = cast("Exchanges", context.host.caller.exchanges()).holds
        subject = "its open turn" if run.step is None else f"step {plain_name(run.step.name)} of its open turn"
        problem = checks.EXACT_REPLAY.describe(f"{subject} {problem}")
        while run.context.within:
            # The enclosing functions must not react either, for example with a fallback.
            run.history.drop_new_lines()
            run.history.parked()
            run.postpone()
            run = run.outer
        holds.stop_replay(context, problem, is_edit=True, difference=difference, varying=varying)

    def _explain_path(self, departure: Departure, wanted: str) -> str:
        """Say what was recorded, and what the same code asks for now."""
        recorded, line = departure.recorded, departure.wanted
        if line is not None and _is_reordered(departure):
            return f"asks for {line.name} in another order than it has recorded, as over a set"
        has_recorded = (
            f"has recorded {self._describe(recorded) if recorded.sort is Sort.QUESTION else _with_length(recorded)}"
        )
        if line is None:
            return f"{has_recorded}, but would now {wanted} without it"
        if recorded.name == line.name:
            return f"{has_recorded}, but now uses ctx.uuid() or ctx.random differently before it"
        return f"{has_recorded}, but now asks for {_with_length(line)} first"

    def _explain(self, departure: Departure, wanted: str, *, is_moved: bool) -> str:
        """Say what was recorded, what the code asks for now, and which edit fits."""
        recorded, line = departure.recorded, departure.wanted
        has_recorded = f"has recorded {self._describe(recorded)}"
        keep = f"Keep {recorded.name} under `if not ctx.patched(NAME):`"
        both = "Put the new form under `if ctx.patched(NAME):` and the old one under `else:`"
        if line is None and is_moved:
            return f"{has_recorded}, but this code has moved that to another task, or to a saga's compensation. {both}"
        if line is None:
            return f"{has_recorded}, but this code would {wanted} without it. {keep}"
        if departure.is_omitted:
            return f"{has_recorded}, but this code goes on to {_with_length(line)} without it. {keep}"
        if recorded.name != line.name and recorded.sort is line.sort is Sort.STEP and recorded.values == line.values:
            old_name = recorded.name.removeprefix(step_name(""))
            edit = f"pass name={old_name!r}"
            if line.lane.startswith(COMPENSATION_LANE):  # the name= of a saga's step names its action
                edit = f"keep the name {old_name} until the open turns have ended"
            return (
                f"{has_recorded}, but this code asks for {line.name} with the same values. "
                f"If only its function was renamed, {edit}. Otherwise use `if ctx.patched(NAME):`"
            )
        if recorded.name != line.name:
            return (
                f"{has_recorded}, but this code asks for {_with_length(line)} first. "
                "Put that under `if ctx.patched(NAME):`, and whatever it replaces under `else:`"
            )
        if recorded.seconds != line.seconds:
            return f"{has_recorded}, but this code asks for {_with_length(line)}. {both}"
        if recorded.draws != line.draws:
            return f"{has_recorded}, but this code uses ctx.uuid() or ctx.random differently before it. {both}"
        return f"{has_recorded}, but this code gives it other values. {both}"

    def _describe(self, line: Line) -> str:
        return f"{_with_length(line)} {self._shown(line):.200}".rstrip()

    def _shown(self, line: Line) -> str:
        records = self._run.records
        if line.position is None:
            return ""
        outcome = records.journal.get(line.position)
        return records.earlier.shown.get(line.position, "") if outcome is None else outcome.shown


def is_final(context: Context, error: BaseException | None) -> bool:
    """Whether a handler that has returned, or has raised this error, ends its message. A failed attempt does not."""
    if error is None or rejection_in(error) is not None:
        return True
    return context.cancelled and isinstance(error, asyncio.CancelledError)


def _is_reordered(departure: Departure) -> bool:
    """Whether a request equals a later line, and is of the same sort as the next one."""
    return departure.is_omitted and departure.wanted is not None and departure.wanted.sort is departure.recorded.sort


def _with_length(line: Line) -> str:
    if not line.seconds:
        return line.name
    seconds = round(line.seconds, 3)
    unit, size = next(((unit, size) for unit, size in _UNITS if not round(seconds) % size and seconds >= 1), ("s", 1))
    return f"{line.name} for {seconds / size:.6g} {unit}"
