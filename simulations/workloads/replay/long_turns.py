"""Workload `long-turns`: extends `same-way` with jobs that commit in a loop, and with nested steps.

Each round of a job runs its own randomly generated handler tree. The deterministic replay oracle (P11) tracks each
round, and each step that contains steps, as a separate turn.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, ClassVar, Final, cast

import msgspec

from participant import Agent, Backoff, Context, Retry, StepFailed, current, handler, keyed, value
from simulations.oracles.delivery.commits import CommitOracle
from simulations.workloads.replay.tools import CALLER
from simulations.workloads.replay.trees import Node, generate_tree
from simulations.workloads.replay.walk import Walk
from simulations.workloads.replay.workload import Actor, Clerk, Job, Note, Request, SameWay
from simulations.world.prng import stream

if TYPE_CHECKING:
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.world.prng import Prng

_INNER_ONE_OF: Final = 4


class Round(msgspec.Struct, frozen=True):
    """The message that a job sends at the end of each round."""

    job: str
    number: int


def with_inner_steps(random: Prng, node: Node) -> Node:
    """Wrap random subtrees in ``inner`` nodes, which run them inside a step."""
    node = node._replace(children=tuple(with_inner_steps(random, child) for child in node.children))
    return Node("inner", f"{node.path}^", (node,)) if random.chance(1, _INNER_ONE_OF) else node


def _may_raise_after_call(tree: Node) -> bool:
    nodes = [tree]
    for node in nodes:
        nodes += node.children
    return any(node.may_fail for node in nodes) and any(node.form in {"call", "bill"} for node in nodes)


class InnerWalk(Walk):
    """A tree interpreter that also supports ``inner`` nodes (nested steps)."""

    async def _inner(self, node: Node, given: str) -> object:
        name, (child,) = f"{self._run.job}{node.path}", node.children
        if _may_raise_after_call(child):
            return await self.node(child, given)  # as a step, the check `undone-calls` would rightly fail its turn

        async def sub_agent(name: str, given: str) -> str:
            oracle = self._workload.oracle
            oracle.reached_outside(CALLER.get())
            run = oracle.begins(self._process, current(), name, str(child))
            with run:
                try:
                    return await InnerWalk(self._workload, self._process, current(), run).node(child, given)
                except StepFailed:
                    current().write_off()  # the tree's fallback does not rely on nothing having happened
                    raise

        options = self._catchable()
        return await self.end(node.path, "", lambda: self._ctx.step(sub_agent, name, given, idempotent=True, **options))

    def _catchable(self) -> dict[str, Any]:
        """Return the options of a step whose lasting error the tree may catch, which requires ``retry=``."""
        return {"retry": Retry(attempts=1)}


class Counter(Clerk, kind="clerk"):
    """A clerk that also counts each job's `Round` messages."""

    got = keyed(str, int)

    @handler
    def on_round(self, ctx: Context, sent: Round) -> None:
        """Report the message to the commit oracle, and send a `Note` back."""
        before = self.got.get(sent.job, 0)
        cast("LongTurns", self._workload).commits.arrived(sent.job, sent.number, bytes(ctx.message_id), before)
        self.got[sent.job] = before + 1
        ctx.send(ctx.source, Note())


class Looper(Actor, kind="actor"):
    """Runs each job as several rounds, with a commit after each."""

    # With order="sender", only its commits prevent other messages from overtaking a failed job.
    failure = Retry(attempts=4, backoff=Backoff(first=0.05), order="sender")
    within = value(str, default="")
    rounds = value(list[int], default=[])

    @handler
    async def on_job(self, ctx: Context, job: Job) -> None:
        """Run the rounds that are left."""
        workload = cast("LongTurns", self._workload)
        name = f"{job.origin}-{job.number}"
        random = stream(workload.options.seed, f"job {name}")
        count = random.between(2, 3)
        commits_again = random.chance(1, 2)
        if not ctx.committed:
            self.within = name
            self.result = name
            self.rounds = []
        elif commits_again and ctx.attempt > 1:
            await ctx.commit()  # like a loop that commits at the top of each iteration
        self.process.cluster.probes.hit("long.from_a_commit" if ctx.committed else "long.from_the_start")
        rounds = self.rounds
        while len(rounds) < count:
            workload.commits.turn_begins(name, ctx.committed, self.rounds)
            await self._round(ctx, workload, name, len(rounds))
            ctx.send(workload.request(name)[0], Round(name, len(rounds)))
            rounds.append(len(rounds))
            await ctx.commit()
        self.within = ""
        if self.process.now < workload.options.faults_ns:
            ctx.after(0.05, Job(job.origin, job.number + 1))

    async def _round(self, ctx: Context, workload: LongTurns, job: str, number: int) -> None:
        name = f"{job}/{number}"
        random = stream(workload.options.seed, f"round {name}")
        tree = with_inner_steps(random, generate_tree(random, depth=2))
        run = workload.oracle.begins(self.process, ctx, name, str(tree))
        with run:
            self.result = await InnerWalk(workload, self.process, ctx, run).node(tree, self.result)
            CALLER.set(run.so_far())
            await ctx.step(workload.tools.close, name, idempotent=True)

    @handler
    def on_note(self, ctx: Context, note: Note) -> None:
        """Check that this message is not handled in the middle of a job."""
        cast("LongTurns", self._workload).commits.other_message(self.id, self.within)


class LongTurns(SameWay):
    """The `same-way` workload with looping agents and a commit oracle."""

    messages: ClassVar[tuple[type, ...]] = (Job, Request, Note, Round)
    kinds: ClassVar[tuple[type[Agent], ...]] = (Looper, Counter)

    def connected(self, cluster: SimulatedCluster) -> None:
        super().connected(cluster)
        self.commits = CommitOracle(cluster)

    def take(self, agent: str) -> Agent:
        kind, _, name = agent.partition("/")
        return (Looper if kind == Looper.kind else Counter)(name, self)
