"""Executes one run of users' agents, and reports a failure with its replay file and commands to reproduce it.

``SIM_*`` environment variables request shrinking, a trace or a diagram (see `simulations.user_agents.simulate`).
Users can set them directly. `cleancut simulate` sets them when it reruns a test (`simulations.user_agents.rerun`).
"""

from __future__ import annotations

import json
import os
import sys
from contextlib import nullcontext
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from protocol.errors import ConfigError
from simulations.replay_files import begin_trace, end_trace, stored
from simulations.sweeps.shrink import TRIALS_MAX
from simulations.user_agents.last_turns import TRACED_TURNS_MAX, TURNS_MAX, last_turns
from simulations.user_agents.location import (
    EXPLAIN,
    OUTPUT,
    PROGRESS,
    REPLAY,
    RESULT,
    SEED,
    SHRINK,
    TRACE,
    WINDOW,
    rerun_command,
    shell_path,
    short,
    store,
    write,
)
from simulations.user_agents.runs import UserShrinker, describe_invariant, picture, run_plan
from simulations.world.event_queue import SECOND

if TYPE_CHECKING:
    from simulations.options import Run
    from simulations.run import Outcome
    from simulations.user_agents.turn_recorder import TurnRecorder
    from simulations.user_agents.work import WorkLog
    from simulations.user_agents.workload import UserPlan


class ReportedRun:
    """One run and its report. ``alone`` means that SIM_SEED or SIM_REPLAY selected this run, so it is traced."""

    def __init__(self, plan: UserPlan, run: Run, *, test: str, alone: bool) -> None:
        self._plan = plan
        self._run = run
        self._test = test
        self._alone = alone
        self._status_lines: list[str] = []
        self._smaller: Run | None = None
        self.outcome: Outcome
        self.cuts = 0
        self.work: WorkLog
        self._story: TurnRecorder

    def execute(self) -> None:
        """Execute the run, and set `outcome`."""
        if self._alone:
            self._traced()
        else:
            self.outcome, self.cuts = run_plan(self._plan, self._run)
        self.work = self._plan.work
        self._story = self._plan.story

    def report(self) -> None:
        """Write what was asked for.

        Raises:
            AssertionError: The run has failed.
        """
        __tracebackhide__ = True  # pytest shows the user's own line
        if self.outcome.ok:
            if self._alone:
                self._draw()
                self._write_result("")
            return
        message = self._failure()
        self._write_result(message)
        raise AssertionError(message)

    def _traced(self) -> None:
        path = os.environ.get(TRACE, "")
        print(_described(self._run))  # noqa: T201 - what SIM_SEED is for
        with open(path, "w", encoding="utf-8") if path else nullcontext(sys.stdout) as file:
            if path:
                begin_trace(file, self._run)
            self.outcome, self.cuts = run_plan(self._plan, self._run, trace_file=file)
            if path:
                end_trace(file, self.outcome)
        if self._run.digest and self._run.digest != self.outcome.digest:
            print("the events differ from those in the replay file: the test, or Cleancut, has changed")  # noqa: T201

    def _failure(self) -> str:
        outcome = self.outcome
        repeated, _ = run_plan(self._plan, self._run, compare_states=True)
        lines = [
            f"seed {self._run.options.seed}: {describe_invariant(outcome)} is broken ({outcome.kind}): {outcome.text}",
            f"faults that fired: {', '.join(f'{kind} {count}' for kind, count in outcome.fired.items()) or 'none'}",
        ]
        if self.work.faults:
            lines.append(f"faults that met work: {self.work.faults_that_met_work()} of {len(self.work.faults)}")
        if outcome.steps_hit:
            lines.append(f"steps that were hit: {', '.join(outcome.steps_hit)}")
        # Only the repetition has the changes of state, but it must be the same run.
        story = self._plan.story if repeated.digest == outcome.digest else self._story
        lines += last_turns(story, self.work, TRACED_TURNS_MAX if self._alone else TURNS_MAX).lines
        if self._plan.reset is None and any(turn.record.steps for turn in story.seen()):
            lines.append("steps are called in several runs: if they change a fake, pass reset= to empty it before each")
        if repeated.digest != outcome.digest:
            # Protocol events would bury the test's own failure, so they are shown only if a rerun cannot print them.
            lines += [
                _described(self._run).partition("\n")[0],
                "last events (virtual ms, who, what, details):",
                *(line[:200] for line in outcome.last),
            ]
            lines.append(
                "NOT REPRODUCIBLE: the same seed ran differently a second time. The agents depend on something "
                "that the seed does not control: the time of day, uuid4, os.urandom, the order of a set, "
                "a global that an earlier run changed."
            )
        file = self._save()
        if _trials():
            if repeated.digest == outcome.digest:
                file = self._shrink(file) or file
            else:
                self._status_lines.append("cannot shrink the failure: it is not reproducible")
        self._draw()
        lines += self._status_lines
        lines += self._commands(file, os.environ.get(REPLAY, ""))
        return "\n".join(lines)

    def _commands(self, file: Path | None, replay_file: str) -> list[str]:
        """Shell commands for examining the failure."""
        lines = []
        verbs = ("replay", "explain") if self._smaller is not None else ("replay", "shrink", "explain")
        if file is not None and self._test:
            lines = [f"{verb + ':':8} cleancut simulate {verb} {shell_path(file)}" for verb in verbs]
        elif file is not None:
            # Only pytest's tests can be found again by name.
            settings: dict[str, dict[str, str]] = {"shrink": {SHRINK: "1"}, "explain": {EXPLAIN: f"{short(file)}.svg"}}
            lines = [
                f"{verb + ':':8} {rerun_command('', {**settings.get(verb, {}), REPLAY: short(file)})}"
                for verb in verbs[1:]
            ]
        if self._smaller is None and not replay_file:
            seed = {SEED: str(self._run.options.seed)}
            lines.append(f"again, with its trace: {rerun_command(self._test, seed)}")
        elif file is not None:
            lines.append(f"again, with its trace: {rerun_command(self._test, {REPLAY: short(file)})}")
        return lines

    def _save(self) -> Path | None:
        """Store the failure and return its file. If the run came from a file, return that."""
        if os.environ.get(REPLAY):
            return Path(os.environ[REPLAY]).absolute()
        try:
            file = store(stored(self._run, self.outcome), test=self._test)
        except OSError as error:
            self._status_lines.append(f"cannot save the replay file: {error}")
            return None
        self._status_lines.append(f"kept: {shell_path(file)}")
        return file

    def _shrink(self, file: Path | None) -> Path | None:
        """Shrink the failure, and return the replay file of the shrunk run."""
        target = Path(os.environ[OUTPUT]) if os.environ.get(OUTPUT) else file and file.with_suffix(".small.json")

        def smaller(run: Run) -> None:
            if target is not None:
                write(target, run)

        def tell(line: str) -> None:
            print(f"{PROGRESS}{line}", file=sys.stderr, flush=True)  # noqa: T201 - it takes minutes

        shrinker = UserShrinker(self._plan, self._run, self.outcome, tell=tell, trials_max=_trials(), smaller=smaller)
        small = shrinker.shrink()
        self._smaller = small
        smaller(small)
        before = self._run
        after = small
        faults = "".join(f"\n  {line}" for line in _faults(after))
        dropped = len(after.user.left_out) if after.user is not None else 0
        self._status_lines.append(
            f"smaller, after {shrinker.trials} runs: {len(before.faults)} faults became {len(after.faults)}, "
            f"{before.options.nodes} participants {after.options.nodes}, "
            f"{before.options.faults_ns / SECOND:.1f} s {after.options.faults_ns / SECOND:.1f} s"
            f"{f', without {dropped} of the start messages' if dropped else ''}{faults}"
        )
        self._status_lines.append(
            f"in the smaller run: {describe_invariant(shrinker.outcome)} is broken: {shrinker.outcome.text}"
        )
        if target is not None:
            self._status_lines.append(f"kept: {shell_path(target.absolute())}")
        return target and target.absolute()

    def _draw(self) -> None:
        """Draw the requested picture."""
        path = os.environ.get(EXPLAIN, "")
        if not path:
            return
        from simulations.commands.pictures.scene import NothingToShow

        window = json.loads(os.environ.get(WINDOW, "") or "[null, null, null]")
        try:
            svg, description = picture(
                self._plan, self._smaller or self._run, epoch=window[0], begin=window[1], end=window[2]
            )
            Path(path).write_text(svg, encoding="utf-8")
        except (NothingToShow, OSError) as error:
            self._status_lines.append(f"not drawn: {error}")
            return
        self._status_lines += [f"drawn: {shell_path(Path(path).absolute())}", *description]

    def _write_result(self, message: str) -> None:
        """Write the outcome for the command that has started this test, if there is one."""
        path = os.environ.get(RESULT, "")
        if not path:
            return
        document = {
            "outcome": msgspec.to_builtins(self.outcome),
            "said": self._status_lines,
            "message": message,
            "smaller": None if self._smaller is None else msgspec.to_builtins(self._smaller),
        }
        Path(path).write_text(json.dumps(document), encoding="utf-8")


def _trials() -> int:
    """Return the maximum number of shrinking runs, or 0 if shrinking was not requested."""
    text = os.environ.get(SHRINK, "")
    if text in {"", "0"}:
        return 0
    try:
        trials = int(text)
    except ValueError:
        trials = 0
    if not 1 <= trials <= 1_000_000:
        raise ConfigError(SHRINK, f"must be 1 or a number of runs up to 1,000,000, got {text[:80]!r}")
    return TRIALS_MAX if trials == 1 else trials


def _described(run: Run) -> str:
    from simulations.options import describe_options

    return "\n  ".join([f"{describe_options(run.options)}\nfaults: {len(run.faults)}", *_faults(run)])


def _faults(run: Run) -> list[str]:
    from simulations.options import describe_fault

    return [describe_fault(fault) for fault in run.faults]
