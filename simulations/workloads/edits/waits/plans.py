"""Generates a workflow as data: short waits, one long wait, and an edit of that or of what precedes it. No I/O."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

if TYPE_CHECKING:
    from simulations.world.prng import Prng

TIMED_KINDS: Final = ("sleep", "silence", "timeout")
"""A ``silence`` is a receive that times out, and a ``timeout`` an ``asyncio.timeout`` that expires."""
KINDS: Final = (*TIMED_KINDS, "question", "receive")
EDITS: Final = ("remove", "add", "swap", "change", "patch", "rename")
"""``change`` resizes or rewords, ``patch`` removes under ``ctx.patched``, and ``rename`` concerns a message's field."""
CHILD: Final = "child"
"""The kind of a wait for a child that times out."""
STEP: Final = "step"
"""The kind of a slow step, during which no wait is open."""
QUOTE: Final = "quote"
"""The kind of a call, and of a sleep whose length depends on the reply. That differs after a rollback."""
LONG: Final = "long"
"""The name of the wait that is open at the deploy."""
_SHORT_SECONDS: Final = 0.1
_LONG_SECONDS: Final = 3.0


class Stage(msgspec.Struct, frozen=True):
    """A wait, and the side effect that may follow it."""

    name: str
    kind: str
    """Empty if the wait is removed."""
    seconds: float
    acts: bool
    is_reworded: bool = False
    is_patched_out: bool = False
    shares_intent: bool = False
    in_task: bool = False

    @property
    def request(self) -> str:
        """Describes the wait as far as the runtime can see it."""
        match self.kind:
            case "question":
                return "a question on the amount" if self.shares_intent else f"question {self.name} {self.is_reworded}"
            case "receive":
                return f"message {self.name}"
            case "timeout" if self.seconds <= 1:
                return "a short timeout"  # asyncio passes on a deadline, so the script allows a second of slack
            case _:
                return f"{self.kind} of {self.seconds} s"


class Plan(msgspec.Struct, frozen=True):
    """Both releases of one workflow."""

    releases: tuple[list[Stage], list[Stage]]
    edit: str
    may_be_held: bool
    """Whether the design lets release 1 stop. Release 0 must always continue."""


def generate_plan(random: Prng) -> Plan:
    """Generate a workflow. Most of its waits have one kind, since only those can be confused."""
    edit = random.pick(("remove", *EDITS))
    usual_kind = "receive" if edit == "rename" else random.pick(KINDS)

    def stage(name: str, seconds: float) -> Stage:
        kind = usual_kind if name == "first" or random.chance(2, 3) else random.pick(KINDS)
        return Stage(name, kind, seconds, acts=bool(random.chance(1, 2)))

    first = stage("first", _SHORT_SECONDS)
    between = [stage("second", _SHORT_SECONDS)] if random.chance(1, 3) else []
    long = stage(LONG, _LONG_SECONDS)
    last = [stage("last", 0.6)] if random.chance(1, 2) else []
    rest = [*between, long, *last]
    may_be_held = edit in {"add", "swap", "rename"}
    match edit:
        case "remove":
            edited = [replace(first, kind=""), *rest]
            is_numbered = first.kind != "question"
            may_be_held = is_numbered and any(later.kind == first.kind for later in (*between, long))
        case "add":
            edited = [Stage("added", first.kind, 1.0, acts=True), first, *rest]
        case "swap":
            edited = [long, *between, first, *last]
        case "change":
            edited = [replace(first, seconds=random.pick((0.05, 999.0, 999.0)), is_reworded=True), *rest]
        case "patch":
            edited = [replace(first, is_patched_out=True), *rest]
        case _:
            edited = [first, *rest]
    return Plan(([first, *rest], edited), edit, may_be_held)


def generate_plan_ahead(random: Prng) -> Plan:
    """Generate a workflow whose edit adds, removes or changes a wait after the open one."""
    first, long, last, added = (
        Stage(name, random.pick(KINDS), seconds, acts=bool(random.chance(1, 2)))
        for name, seconds in (("first", _SHORT_SECONDS), (LONG, _LONG_SECONDS), ("last", 0.6), ("added", 0.2))
    )
    ending = random.pick(([], [added, last], [replace(last, seconds=0.2, is_reworded=True)]))
    return Plan(([first, long, last], [first, long, *ending]), "ahead", may_be_held=False)


def generate_plan_for_script(random: Prng) -> Plan:
    """Generate a workflow for a rule of the script that the other plans do not reach."""
    long = Stage(LONG, "sleep", _LONG_SECONDS, acts=False)
    if random.chance(1, 2):
        stages = [Stage("first", QUOTE, _SHORT_SECONDS, acts=True), long]
        return Plan((stages, stages), QUOTE, may_be_held=False)
    # The added step takes the place of no line, since the only one is another task's.
    long = replace(long, in_task=True)
    return Plan(([long], [Stage("added", "", 0, acts=True), long]), "add_before_task", may_be_held=True)


def generate_plan_at_open_wait(random: Prng) -> Plan:
    """Generate a workflow whose edit gives another wait the place of the open one, or the reverse."""
    edit = random.pick(("remove_open", "remove_reminder", "add_approver", "try_approver"))
    if edit == "remove_open":
        kind = random.pick((*TIMED_KINDS, CHILD))
        acts = bool(random.chance(1, 2))
        long = Stage(LONG, kind, _LONG_SECONDS, acts=acts)
        last = Stage("last", kind, _LONG_SECONDS if acts else 2 * _LONG_SECONDS, acts=False)
        return Plan(([long, last], [replace(long, kind=""), last]), edit, may_be_held=False)
    if edit == "remove_reminder":
        first = Stage("first", CHILD, _SHORT_SECONDS, acts=bool(random.chance(1, 2)))
        long = Stage(LONG, CHILD, _LONG_SECONDS, acts=False)
        return Plan(([first, long], [replace(first, kind=""), long]), edit, may_be_held=True)
    added, first, long, last = (
        Stage(name, "question", 0, acts=False, shares_intent=True) for name in ("added", "first", LONG, "last")
    )
    if edit == "add_approver":
        return Plan(([first, long], [added, first, long]), edit, may_be_held=True)
    return Plan(([long, last], [added, long, last]), edit, may_be_held=False)


def generate_plan_without_question(random: Prng) -> Plan:
    """Generate a workflow whose edit removes its last wait, an open question. So it ends without an answer."""
    first = Stage("first", random.pick(KINDS), _SHORT_SECONDS, acts=bool(random.chance(1, 2)))
    long = Stage(LONG, "question", 0, acts=False)
    return Plan(([first, long], [first, replace(long, kind="")]), "remove_question", may_be_held=True)


def generate_plan_at_running_step(random: Prng) -> Plan:
    """Generate a workflow whose edit removes the wait before a running step. Another of its kind follows the step."""
    kind = random.pick(KINDS)
    first = Stage("first", kind, _SHORT_SECONDS, acts=bool(random.chance(1, 2)))
    rest = [Stage(LONG, STEP, _LONG_SECONDS, acts=False), Stage("last", kind, 0.6, acts=False)]
    # A graceful shutdown lets the step finish, and then the last wait is open at the deploy.
    return Plan(([first, *rest], [replace(first, kind=""), *rest]), "remove_before_step", may_be_held=True)
