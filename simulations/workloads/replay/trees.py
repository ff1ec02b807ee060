"""Draws a handler as a tree. Its leaves are steps, questions, calls, time and chance; its other nodes are asyncio. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from simulations.world.prng import log_uniform

if TYPE_CHECKING:
    from simulations.world.prng import Prng

LEAVES: Final = (
    *("once", "once", "idempotent", "thread", "model", "ask", "call"),
    *("pause", "sleep", "now", "random", "uuid"),
)
"""``once`` is a step with a resolver, ``thread`` the same with a plain function, and ``model`` a repeatable step whose prompt
changes with each run. ``pause`` is ``asyncio.sleep``, and ``sleep`` is ``ctx.sleep``."""
SIDE_BY_SIDE: Final = ("gather", "group", "wait", "as_completed", "race", "race")
LIMITS: Final = ("wait_for", "timeout")
FORMS: Final = ("chain", "chain", *SIDE_BY_SIDE, *LIMITS, "fallback", "fallback", "twins")
SHAPES: Final = ("method", "lambda", "closure", "partial")
"""How a step is given its function."""
TWINS: Final = ("tasks", "lanes", "classes", "lambda", "closure", "partial")
"""All that tells two steps of one name and the same arguments apart."""
DEPTH: Final = 3


class Node(NamedTuple):
    """A part of a handler."""

    form: str
    path: str
    """Names it in its tree."""
    children: tuple[Node, ...] = ()
    seconds: float = 0.0
    """Of a pause or a time limit."""
    how: str = ""
    """One of `SHAPES` or `TWINS`."""
    may_fail: bool = False
    """A fallback above it catches its errors."""

    def __str__(self) -> str:
        inner = ", ".join(map(str, self.children))
        return f"{self.form}{self.path}({inner})" if inner else f"{self.form}{self.path}"


def draw_tree(random: Prng, path: str = "", depth: int = DEPTH, *, may_fail: bool = False) -> Node:
    """A tree of at most this depth."""
    seconds = log_uniform(random, 30, 500) / 1000
    if not depth or (depth < DEPTH and random.chance(1, 3)):
        form = random.pick(LEAVES)
        if form in LEAVES[-3:] and random.chance(1, 2):
            form = LEAVES[0]  # these do not wait, so they decide no race
        return Node(form, path, (), seconds, random.pick(SHAPES), may_fail)
    form = random.pick(FORMS)
    if form == "twins":
        return Node(form, path, how=random.pick(TWINS))
    count = random.pick((2, 2, 3)) if form == "chain" or form in SIDE_BY_SIDE else 2
    children = tuple(
        draw_tree(random, f"{path}.{place}", depth - 1, may_fail=may_fail or (form == "fallback" and not place))
        for place in range(count)
    )
    return Node(form, path, children, seconds, may_fail=may_fail)
