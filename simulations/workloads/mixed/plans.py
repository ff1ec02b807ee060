"""Generates the plan of a job in the `mixed` workload from the run's enabled features. No I/O.

A plan consists of trees of `Node`, which `simulations.workloads.mixed.walk` executes. Every random choice is made
whether or not its feature is enabled. Disabling one feature therefore leaves the jobs otherwise unchanged, so that a
failure can be shrunk feature by feature.
"""

from __future__ import annotations

from itertools import count
from typing import TYPE_CHECKING, Final, NamedTuple

from simulations.workloads.replay.trees import SHAPES, Node, generate_tree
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
"""The building blocks of a round, repeated for weight. Each needs the feature of the same name."""


class Plan(NamedTuple):
    """The handler of one job."""

    rounds: tuple[Node, ...]
    """The trees to execute in sequence. All but the last are followed by a commit."""
    cleans_up: str
    """What follows the cleanup after a cancellation: ``return``, or ``commit`` and re-raise. "" means no cleanup."""
    cleanup: Node
    """The cleanup, which ends with a refund."""
    fails: bool
    """The last step of a round may fail once."""
    has_bug: bool
    """In the old code, each attempt fails at its end."""
    timer: float
    """Delay in seconds before a timer starts the job, or 0 if its input starts it directly."""


def generate_plan(options: Options, job: str) -> Plan:
    """Generate a job's plan. The same seed and job name always give the same plan."""
    random = stream(options.seed, f"plan {job}")
    features = options.features
    rounds = random.pick((1, 2, 2))
    cleans_up = random.pick(("", "return", "return", "commit", "commit"))
    asks, fails, has_bug, is_timed = (bool(random.chance(1, one_in)) for one_in in (2, 2, 3, 2))
    timer = log_uniform(random, 200, 1500) / 1000
    refund = Node(random.pick(("once", "idempotent")), "refund", how="method")
    pause = Node("pause", "pause", seconds=log_uniform(random, 50, 1500) / 1000)
    question = (Node("ask", "pay back?"),) if asks and "tidy-questions" in features else ()
    return Plan(
        tuple(
            _RoundGenerator(options, f"{job}/{number}").round()
            for number in range(rounds if "commits" in features else 1)
        ),
        "return" if cleans_up and "tidy-commits" not in features else cleans_up,
        Node("chain", "", (*question, pause, refund)),
        fails and "failures" in features,
        has_bug and "failures" in features and options.change in {"function", "step"},
        timer if is_timed and "timers" in features else 0,
    )


class _RoundGenerator:
    """Generates one round.

    Threads, and parts that can fail an attempt, appear only in the outermost chain. A race against a thread is not
    recorded, and the attempt after a failure may take a different path.
    """

    def __init__(self, options: Options, name: str) -> None:
        self._options = options
        self._features = options.features
        self._name = name
        self._random = stream(options.seed, f"round {name}")
        self._amounts: Iterator[int] = count(500)

    def round(self) -> Node:
        parts = [self._part(f".{index}") for index in range(self._random.pick((1, 1, 2)))]
        if self._options.change in {"function", "step"}:
            parts.insert(0, Node("renamed", ".fee"))
        if "background" in self._features and stream(self._options.seed, f"background {self._name}").chance(1, 2):
            return Node("background", "", (Node("chain", "&", tuple(parts)),))
        return Node("chain", "", tuple(parts))

    def _part(self, path: str) -> Node:
        random = self._random = stream(self._options.seed, f"part {self._name}{path}")
        candidates = [random.pick(_PARTS) for _ in range(6)]
        form = next((part for part in candidates if part in self._features), "")
        paths = [f"{path}.{index}" for index in range(random.pick((2, 2, 3)))]
        if form == "trees":
            return self._enriched(generate_tree(random, path, 2))
        if form == "inner":
            return Node("inner", f"{path}^", (generate_tree(random, path, 1),))
        if form == "queues":
            items = tuple(self._leaf(child, ("once", "once", "idempotent", "call")) for child in paths)
            return Node("queue", path, items, how=random.pick(("1", "2")))
        if form == "threads":
            return Node("in_thread", path, tuple(self._leaf(child, _IN_THREADS) for child in paths))
        if form == "objects":
            return self._object(path, random.pick(OBJECTS))
        if form == "bills":
            return Node("bill", path)
        if form == "outages":
            recovering = random.pick(paths)
            services = (Node("service", child, how="back" if child == recovering else "down") for child in paths)
            return Node("services", path, tuple(services))
        if form == "limits":
            seconds = log_uniform(random, 50, 400) / 1000
            return Node("limited", path, seconds=seconds, how=random.pick(("repeatable", "idempotent")))
        return self._leaf(path, ("once", "once", "model", "ask", "call"))

    def _leaf(self, path: str, forms: tuple[str, ...]) -> Node:
        random = self._random
        return self._enriched(Node(random.pick(forms), path, how=random.pick(SHAPES)))

    def _enriched(self, node: Node) -> Node:
        """Vary a tree: some payments lose their resolver or go through an object, and some calls become bills."""
        if node.children:
            return node._replace(children=tuple(map(self._enriched, node.children)))
        roll = self._random.below(4)
        how = self._random.pick(OBJECTS)
        if node.form == "once" and roll < 2 and "doubts" in self._features:
            return node._replace(form="bare")
        if node.form == "once" and roll == 2 and "objects" in self._features:
            return self._object(node.path, how)
        if node.form == "call" and roll < 2 and "bills" in self._features:
            return node._replace(form="bill")
        return node

    def _object(self, path: str, how: str) -> Node:
        # `seconds` holds the amount here. It is unique within a turn, so only payments of different turns look alike.
        return Node("object", path, seconds=next(self._amounts), how=how)
