"""Generates random handlers as trees, which `simulations.workloads.replay.walk` executes. No I/O.

Leaves are steps, questions, calls, sleeps, clock reads and random values. Inner nodes are asyncio constructs.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from simulations.world.prng import log_uniform

if TYPE_CHECKING:
    from simulations.world.prng import Prng

LEAVES: Final = (
    *("once", "once", "idempotent", "thread", "model", "ask", "call"),
    *("pause", "sleep", "now", "random", "uuid"),
)
"""``once`` is a step with a resolver, ``thread`` is its synchronous version, and ``model`` is a repeatable step whose
prompt changes on each replay. ``pause`` is ``asyncio.sleep``, and ``sleep`` is ``ctx.sleep``."""
CONCURRENT: Final = ("gather", "group", "wait", "as_completed", "race", "race")
LIMITS: Final = ("wait_for", "timeout")
FORMS: Final = ("chain", "chain", *CONCURRENT, *LIMITS, "fallback", "fallback", "twins")
SHAPES: Final = ("method", "lambda", "closure", "partial")
"""How a step is given its function."""
TWINS: Final = ("tasks", "lanes", "classes", "lambda", "closure", "partial")
"""The only difference between the two steps of a ``twins`` node, which have the same name and arguments."""
DEPTH: Final = 3


class Node(NamedTuple):
    """A node of a handler tree. `form` is its type, such as one of `LEAVES` or `FORMS`."""

    form: str
    path: str
    """Its unique position in the tree, such as ``.0.2``."""
    children: tuple[Node, ...] = ()
    seconds: float = 0.0
    """The duration of a sleep or timeout."""
    how: str = ""
    """One of `SHAPES` or `TWINS`."""
    may_fail: bool = False
    """Whether it may raise, because an enclosing ``fallback`` node catches its errors."""

    def __str__(self) -> str:
        inner = ", ".join(map(str, self.children))
        return f"{self.form}{self.path}({inner})" if inner else f"{self.form}{self.path}"


def generate_tree(random: Prng, path: str = "", depth: int = DEPTH, *, may_fail: bool = False) -> Node:
    """Generate a tree of at most this depth."""
    seconds = log_uniform(random, 30, 500) / 1000
    if not depth or (depth < DEPTH and random.chance(1, 3)):
        form = random.pick(LEAVES)
        if form in LEAVES[-3:] and random.chance(1, 2):
            form = LEAVES[0]  # these do not wait, so they decide no race
        return Node(form, path, (), seconds, random.pick(SHAPES), may_fail)
    form = random.pick(FORMS)
    if form == "twins":
        return Node(form, path, how=random.pick(TWINS))
    count = random.pick((2, 2, 3)) if form == "chain" or form in CONCURRENT else 2
    children = tuple(
        generate_tree(random, f"{path}.{index}", depth - 1, may_fail=may_fail or (form == "fallback" and not index))
        for index in range(count)
    )
    return Node(form, path, children, seconds, may_fail=may_fail)
