"""Draws what a job of the workload `mixed` does, from the features of its world. Pure.

Each choice is drawn whether its feature is on or not. So a world without one feature has otherwise the same jobs, and a
failure can be shrunk feature by feature.
"""

from __future__ import annotations

from itertools import count
from typing import TYPE_CHECKING, Final, NamedTuple

from simulations.workloads.replay.trees import SHAPES, Node, draw_tree
from simulations.world.prng import log_uniform, stream

if TYPE_CHECKING:
    from collections.abc import Iterator

    from simulations.options import Options

OBJECTS: Final = ("card", "argument", "account", "closure")
"""How a payment gets its customer. Its other arguments are the same in all jobs."""
_IN_THREADS: Final = ("model", "model", "once", "once", "idempotent", "ask", "call")
_PARTS: Final = (
    *("trees", "trees", "inner", "queues", "queues", "threads", "threads"),
    *("objects", "objects", "bills", "outages", "limits"),
)
"""Each needs the feature of its name."""


class Plan(NamedTuple):
    """The handler of one job."""

    rounds: tuple[Node, ...]
    """Each but the last ends with a commit."""
    tidies: str
    """After a cancellation it refunds and then does this: ``return``, or ``commit`` and raise again. "": it does not tidy up."""
    tidying: Node
    fails: bool
    """The last step of a round may fail once."""
    has_bug: bool
    """In the old code, each attempt fails at its end."""
    timer: float
    """Seconds after which a timer starts it; 0: its input does."""


def draw_plan(options: Options, job: str) -> Plan:
    """The same plan for the same name."""
    random, on = stream(options.seed, f"plan {job}"), options.features
    rounds, tidies = random.pick((1, 2, 2)), random.pick(("", "return", "return", "commit", "commit"))
    asks, fails, has_bug, is_timed = (bool(random.chance(1, each)) for each in (2, 2, 3, 2))
    timer = log_uniform(random, 200, 1500) / 1000
    refund = Node(random.pick(("once", "idempotent")), "refund", how="method")
    pause = Node("pause", "pause", seconds=log_uniform(random, 50, 1500) / 1000)
    question = (Node("ask", "pay back?"),) if asks and "tidy-questions" in on else ()
    return Plan(
        tuple(_Drawing(options, f"{job}/{number}").round() for number in range(rounds if "commits" in on else 1)),
        "return" if tidies and "tidy-commits" not in on else tidies,
        Node("chain", "", (*question, pause, refund)),
        fails and "failures" in on,
        has_bug and "failures" in on and options.change in {"function", "step"},
        timer if is_timed and "timers" in on else 0,
    )


class _Drawing:
    """Draws one round.

    Threads, and parts that let an attempt fail, stand only in its outermost chain: a race against a thread is not
    recorded, and the attempt after a failure may take another way.
    """

    def __init__(self, options: Options, name: str) -> None:
        self._options = options
        self._on = options.features
        self._name = name
        self._random = stream(options.seed, f"round {name}")
        self._amounts: Iterator[int] = count(500)

    def round(self) -> Node:
        parts = [self._part(f".{place}") for place in range(self._random.pick((1, 1, 2)))]
        if self._options.change in {"function", "step"}:
            parts.insert(0, Node("renamed", ".fee"))
        if "background" in self._on and stream(self._options.seed, f"background {self._name}").chance(1, 2):
            return Node("background", "", (Node("chain", "&", tuple(parts)),))
        return Node("chain", "", tuple(parts))

    def _part(self, path: str) -> Node:
        random = self._random = stream(self._options.seed, f"part {self._name}{path}")
        order = [random.pick(_PARTS) for _ in range(6)]
        form = next((each for each in order if each in self._on), "")
        places = [f"{path}.{place}" for place in range(random.pick((2, 2, 3)))]
        if form == "trees":
            return self._enriched(draw_tree(random, path, 2))
        if form == "inner":
            return Node("inner", f"{path}^", (draw_tree(random, path, 1),))
        if form == "queues":
            items = tuple(self._leaf(each, ("once", "once", "idempotent", "call")) for each in places)
            return Node("queue", path, items, how=random.pick(("1", "2")))
        if form == "threads":
            return Node("in_thread", path, tuple(self._leaf(each, _IN_THREADS) for each in places))
        if form == "objects":
            return self._object(path, random.pick(OBJECTS))
        if form == "bills":
            return Node("bill", path)
        if form == "outages":
            back = random.pick(places)
            services = (Node("service", each, how="back" if each == back else "down") for each in places)
            return Node("services", path, tuple(services))
        if form == "limits":
            seconds = log_uniform(random, 50, 400) / 1000
            return Node("limited", path, seconds=seconds, how=random.pick(("repeatable", "idempotent")))
        return self._leaf(path, ("once", "once", "model", "ask", "call"))

    def _leaf(self, path: str, forms: tuple[str, ...]) -> Node:
        random = self._random
        return self._enriched(Node(random.pick(forms), path, how=random.pick(SHAPES)))

    def _enriched(self, node: Node) -> Node:
        """Some payments of a tree lose their resolver or go through an object, and some calls cost money."""
        if node.children:
            return node._replace(children=tuple(map(self._enriched, node.children)))
        dice, how = self._random.below(4), self._random.pick(OBJECTS)
        if node.form == "once" and dice < 2 and "doubts" in self._on:
            return node._replace(form="bare")
        if node.form == "once" and dice == 2 and "objects" in self._on:
            return self._object(node.path, how)
        if node.form == "call" and dice < 2 and "bills" in self._on:
            return node._replace(form="bill")
        return node

    def _object(self, path: str, how: str) -> Node:
        # Amounts differ within a turn, so that only the payments of different turns look alike.
        return Node("object", path, seconds=next(self._amounts), how=how)
