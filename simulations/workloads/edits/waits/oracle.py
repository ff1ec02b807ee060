"""The oracle of edited waits. It keeps its own clock for each wait, and each answer or message names its wait.

- No side effect and no end follows a wait that has ended with another's outcome.
- A workflow that has ended has no open question.
- Nothing is held that the plan lets continue.
- ``cleancut check`` has predicted a hold, and nothing that it has refused ends.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from simulations.workloads.edits.requests import END, Requests
from simulations.workloads.edits.waits.plans import CHILD, LONG, QUOTE, TIMED_KINDS
from simulations.world.event_queue import MS, SECOND
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from collections.abc import Callable

    from simulations.workloads.edits.waits.plans import Plan, Stage

INVARIANT: Final = "I100"
_CHECK_INVARIANT: Final = "I102"
_DURABLE_NS: Final = 300 * MS
"""After this time on one worker, a wait is on its disk."""


@dataclass
class Case:
    """What the world knows of one workflow. No crash or rollback affects it."""

    agent: str
    plan: Plan
    now: Callable[[], int]
    trace: Callable[[str], None]
    release: int = 0
    """The release for its next worker."""
    running_release: int = 0
    waits_since: int | None = None
    """When the latest run has come to the long wait."""
    is_deployable: bool = False
    """Whether its long wait is durably open. The edit of an open wait cannot be told from a change of its length."""
    is_final_release: bool = False
    has_ended: bool = False
    is_held: bool = False
    prediction: str = ""
    """The verdict of ``cleancut check`` on `release`, if it has run."""
    awaited: set[str] = field(default_factory=lambda: {"start"})
    sent: set[str] = field(default_factory=set)
    began: dict[str, int] = field(default_factory=dict)
    completed: set[str] = field(default_factory=set)
    """The waits that have had their own outcomes."""
    passed_long_under: int | None = None
    """The release under which the long wait has first had its outcome."""
    effects: dict[str, str] = field(default_factory=dict)
    confusion: str = ""
    """Describes a wait of the latest run that has got another's outcome."""
    violations: list[Violation] = field(default_factory=list)
    """They are raised later, because an exception in a step would only fail its turn."""
    requests: Requests = field(default_factory=Requests)

    def __cleancut_parts__(self) -> tuple[()]:
        return ()  # to a step it is a client, whose state does not identify the call

    def _report(self, text: str, invariant: str = INVARIANT) -> None:
        self.violations.append(Violation(invariant, f"{self.agent} ({self.plan.edit}) {text}"))

    def is_durably_waiting(self) -> bool:
        """Whether the latest run has saved that it is at the long wait."""
        return self.waits_since is not None and self.now() - self.waits_since > _DURABLE_NS

    def deploy(self) -> None:
        """Switch to the other release. Only an edit that is held, symmetric or on trial is rolled back."""
        self.prediction = self.requests.verdict = ""
        if self.is_durably_waiting() and not self.is_held:
            self.requests.wait()
        is_tried = self.plan.edit == "try_approver" and self.is_durably_waiting()
        self.waits_since = None
        may_switch = self.release == 0 or self.is_held or self.plan.edit == "change" or is_tried
        may_switch = may_switch and self.plan.edit != QUOTE  # its code never changes
        if self.is_deployable and may_switch and LONG not in self.completed and not self.is_final_release:
            self.release = 1 - self.release
            self.is_held = False

    def roll_back(self) -> None:
        """Give a workflow that its script holds the other release."""
        if self.requests.is_held:
            self.release = 1 - self.running_release
            self.is_held = False
        self.is_final_release = True

    def run_begins(self, release: int) -> None:
        self.trace(f"runs release {release}")
        if self.requests.is_held:
            self.is_held = False
        self.running_release = release
        self.waits_since = None
        self.confusion = ""
        self.has_ended = False

    def wait_begins(self, stage: Stage) -> None:
        """Note that the workflow has reached a wait."""
        # With nothing between them, a wait that replaces the open one is that wait with another length.
        replaces_open = self.plan.edit == "remove_open" and self.running_release and not self.plan.releases[0][0].acts
        self.began.setdefault(stage.name, self.began.get(LONG, self.now()) if replaces_open else self.now())
        self.requests.ask(stage.request, bound=str(stage.seconds))
        if stage.name == LONG:
            self.waits_since = self.now()
        if stage.kind == "receive":
            self.awaited.add(stage.name)

    def wait_ends(self, stage: Stage, outcome: str) -> None:
        """Check that a wait ends with its own outcome."""
        self.trace(f"passes the {stage.name} {stage.kind}")
        if stage.kind in {*TIMED_KINDS, CHILD}:
            # The margin is for the clocks of two hosts.
            has_lasted = self.now() - self.began[stage.name] >= (stage.seconds - 0.3) * SECOND
            is_own = has_lasted or stage.name in self.completed
        else:
            is_own = outcome == stage.name
        if is_own:
            if stage.name == LONG and LONG not in self.completed:
                self.passed_long_under = self.running_release
            self.completed.add(stage.name)
        else:
            self.confusion = f"the {stage.name} {stage.kind} has ended with {outcome or 'no outcome of its own'}"

    async def act(self, name: str, *, token: str) -> None:
        """Have a side effect."""
        self.trace(f"acts after {name}")
        if name not in self.effects and self.confusion:
            self._report(f"acts, although {self.confusion}")
        if name not in self.effects:
            self.requests.act()
        if self.effects.setdefault(name, token) != token:
            self._report(f"acts twice after {name}")

    def run_ends(self) -> None:
        self.has_ended = True
        self.requests.ask(END)
        if self.prediction == "problem":
            self._report("ends, although the check has refused it", _CHECK_INVARIANT)

    def question_is_open(self, text: str) -> None:
        """Check a question that the effect ledger would still accept an answer to."""
        if self.has_ended:
            self._report(f"has ended, and its question {text} is still open")

    def held_by_script(self, reason: str) -> None:
        """Check a workflow that its script holds."""
        self.trace(f"is held: {reason}")
        self.is_held = True
        self.requests.held(reason)
        if self.plan.edit == "patch" and self.running_release:
            self._report(f"is held in spite of ctx.patched: {reason}")

    def held(self, release: int, reason: str) -> None:
        """Check a workflow that is held or parked."""
        # With two workers, the old code may pass the long wait after the deploy. The edit then precedes the open wait.
        has_come_late = self.passed_long_under == 0 and self.plan.edit in {"try_approver", "remove_open"}
        if not (release and (self.plan.may_be_held or has_come_late)):
            self._report(f"is held under release {release}: {reason}")
        if self.prediction == "passed":
            self._report(f"has passed the check, and is held: {reason}", _CHECK_INVARIANT)
        self.is_held = True
