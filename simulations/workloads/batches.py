"""Workload `batches`: generated trees of work run with wrong settings, which an operator then corrects.

Each item has its own agent. Its parent reaches it by a send, a call or a timer, in the same task or in a child task.
All items share a limit. The operator retries once, and `simulations.oracles.delivery.batches` checks the result.
The operator of every fourth seed first cancels the root's task, if that has failed.
"""

from __future__ import annotations

import asyncio  # noqa: TID251 - handlers and users await
from contextlib import suppress
from typing import TYPE_CHECKING, ClassVar, Final

import msgspec

from participant import Agent, Backoff, Context, DeadLetter, Limit, NotDone, Retry, handler, limited
from protocol.errors import SnapshotError
from protocol.task_selection import TaskSelection
from simulations.oracles.delivery.batches import BatchOracle
from simulations.workloads.customers import Customers
from simulations.world.event_queue import MS, SECOND
from simulations.world.violations import LivenessViolation

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from participant.sinks.base import Sink
    from protocol.offline.reader import EpochReader
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess

_LINKS: Final = ("send", "label", "call", "call", "timer", "timer task", "child", "child")
_NEW_TASK: Final = ("input", "timer task", "child")
_TENANT: Final = {"tenant": "north"}
_TOKENS: Final = 100
_LIMIT: Final = Limit("model", concurrency=2, tokens="100k/s", fair_by="tenant")
_LOW_LIMIT: Final = Limit("mistyped", tokens="10/s")
_DONE_NS: Final = 120 * SECOND


class Item(msgspec.Struct, frozen=True):
    """A node of a generated program, with what it must inherit."""

    name: str
    kind: str
    link: str
    """How its parent reaches it."""
    mistake: str
    """The setting that is wrong for it: ``model``, ``limit``, or none."""
    reserves: bool
    """It has a side effect before it meets the mistake."""
    task: str
    labels: dict[str, str]
    priority: int
    children: tuple[Item, ...] = ()

    @property
    def agent(self) -> str:
        """The agent that handles it."""
        return f"{self.kind}/{self.name}"

    def walk(self) -> Iterator[Item]:
        """Yield it and its descendants, parents first."""
        yield self
        for child in self.children:
            yield from child.walk()


class Clerk(Agent, kind="clerk"):
    """Starts the children of an item, asks the model, and publishes the item."""

    failure: ClassVar[Retry | DeadLetter] = DeadLetter()

    def __init__(self, name: str, oracle: BatchOracle) -> None:
        super().__init__(name)
        self._oracle = oracle
        self.process: ParticipantProcess

    @handler
    async def on_item(self, ctx: Context, item: Item) -> None:
        self._oracle.check_inherited(
            item.name, (ctx.origin, dict(ctx.labels), ctx.priority), (item.task, item.labels, item.priority)
        )
        awaited = [child for child in item.children if child.link == "child"]
        if awaited and not ctx.committed:
            for child in awaited:
                ctx.send(child.agent, child, task=child.name, labels=ctx.labels)
            await ctx.commit()
        if item.reserves:
            await ctx.step(self.act, f"reserve {item.name}", idempotent=True)
        states = {(await ctx.wait_task(child.name)).state for child in awaited}
        if states - {"done"}:
            self.process.cluster.probes.hit("batch.parent_failed")
            raise RuntimeError("a child task has failed")
        is_low = item.mistake == "limit" and not self._oracle.corrected
        request = limited(_LOW_LIMIT if is_low else _LIMIT, tokens=_TOKENS)(_ask_model)
        await ctx.step(request, is_known=item.mistake != "model" or self._oracle.corrected, repeatable=True)
        for child in item.children:
            await self._start(ctx, child)
        await ctx.step(self.act, f"publish {item.name}", idempotent=True)

    async def _start(self, ctx: Context, child: Item) -> None:
        if child.link == "send":
            ctx.send(child.agent, child)
        elif child.link == "label":
            ctx.send(child.agent, child, task=False, labels={"site": child.name})
        elif child.link == "call":
            await ctx.call(child.agent, child, timeout=None)
        elif child.link == "timer":
            ctx.after(0.1, child)
        elif child.link == "timer task":
            ctx.after(0.1, child, task=child.name, labels=ctx.labels)

    async def act(self, effect: str, token: str) -> None:
        """Call a service that deduplicates by step id."""
        self._oracle.step_ids[effect].add(token)


class UrgentClerk(Clerk, kind="urgent-clerk", priority=1):
    """The same with priority, and with a second attempt."""

    failure: ClassVar[Retry | DeadLetter] = Retry(attempts=2, backoff=Backoff(first=0.01))


async def _ask_model(*, is_known: bool) -> None:
    await asyncio.sleep(0.02)
    if not is_known:
        raise NotDone("there is no such model")


def _side_effects(items: Iterable[Item]) -> list[str]:
    verbs = {True: ("reserve", "publish"), False: ("publish",)}
    return [f"{verb} {item.name}" for item in items for verb in verbs[item.reserves]]


class Batches(Customers):
    """The workload: one generated tree, and its operator."""

    messages: ClassVar[tuple[type, ...]] = (Item,)
    kinds: ClassVar[tuple[type[Agent], ...]] = ()
    hosted: ClassVar[tuple[type[Agent], ...]] = (Clerk, UrgentClerk)
    brief = True

    def connected(self, cluster: SimulatedCluster) -> None:
        super().connected(cluster)
        self.shared = True
        self.idle_after = self._random.pick((0.2, 30.0))
        self._oracle = BatchOracle()
        self._root = self._generate("item", None, self._random.between(2, 5))
        self._accepted = False

    def _generate(self, name: str, parent: Item | None, size: int) -> Item:
        random = self._random
        link = "input" if parent is None else random.pick(_LINKS)
        kind = random.pick((Clerk.kind, UrgentClerk.kind))
        if parent is not None and link.startswith("timer"):
            kind = parent.kind
        labels = _TENANT if parent is None else parent.labels
        inherited = parent.priority if parent is not None and link == "call" else 0
        item = Item(
            name=name,
            kind=kind,
            link=link,
            mistake=random.pick(("",) * (4 * size - 3) + ("model", "limit")),  # an early failure hides the later ones
            reserves=bool(random.chance(1, 2)),
            task=name if parent is None or link in _NEW_TASK else parent.task,
            labels=labels | {"site": name} if link == "label" else labels,
            priority=max(inherited, int(kind == UrgentClerk.kind)),
        )
        first = random.between(1, size - 1) if size > 1 else 0
        sizes = filter(None, (first, size - 1 - first))
        children = tuple(self._generate(f"{name}-{number}", item, part) for number, part in enumerate(sizes))
        return msgspec.structs.replace(item, children=children)

    def agents(self, participant: str) -> list[Agent]:
        return []

    def take(self, agent: str) -> Agent:
        kind, _, name = agent.partition("/")
        return (Clerk if kind == Clerk.kind else UrgentClerk)(name, self._oracle)

    def sinks(self, process: ParticipantProcess) -> list[Sink]:
        return []

    def begin(self, process: ParticipantProcess) -> None:
        async def use() -> None:
            await asyncio.sleep(max(0, 1200 * MS - process.now) / SECOND)
            with suppress(SnapshotError):  # the participant leaves or ends
                await self._submit(process)

        if not process.users_started and process.host is None:
            process.users_started = True
            process.run(use(), name="user")

    async def _submit(self, process: ParticipantProcess) -> None:
        if not self._accepted:
            await process.participant.ingest(self._root.agent, self._root, token=self._root.name, labels=_TENANT)
            self._accepted = True

    def on_dead_letter(self, process: ParticipantProcess, letter: object) -> None:
        """Dead letters are expected. One that is left after the retry makes its task fail."""

    def check_epoch(self, cluster: SimulatedCluster, reader: EpochReader) -> None:
        self._oracle.raise_deferred()

    def check_liveness(self, cluster: SimulatedCluster) -> None:
        """Let the batch end, correct the settings, and retry once."""
        self.switch.on = False
        states: list[str] = []
        process = next(process for process in cluster.processes.values() if process.member)
        process.run(self._repair(process, states), name="operator")
        if not cluster.world.run(cluster.world.now + _DONE_NS, until=lambda: bool(states)):
            raise LivenessViolation("I150", "the batch does not finish")
        self._oracle.check_done(states, _side_effects(self._root.walk()))

    async def _repair(self, process: ParticipantProcess, states: list[str]) -> None:
        assert process.driver is not None, "it is a member"
        requests = process.driver.local_tasks().requests
        tokens = [item.name for item in self._root.walk() if item.link in _NEW_TASK]
        unawaited = [item.name for item in self._root.walk() if item.link in {"input", "timer task"}]

        async def wait_for_all() -> list[str]:
            # Parents come first, because they start the others.
            return [(await requests.send(token, "wait", None, exists=True)).state for token in unawaited]

        await self._submit(process)
        root_state, *_ = await wait_for_all()
        if root_state == "failed" and self.options.seed % 4 == 0:
            await self._cancel_root(process)
        self._oracle.corrected = True
        selection = (
            TaskSelection(labels=_TENANT, state="failed") if self.options.history else TaskSelection(tokens=tokens)
        )
        if (await requests.send_bulk("retry", selection)).retried:
            process.cluster.probes.hit("batch.retried")
        states += await wait_for_all()

    async def _cancel_root(self, process: ParticipantProcess) -> None:
        assert process.driver is not None, "it is a member"
        requests = process.driver.local_tasks().requests
        task = self._root.task
        if self._random.chance(1, 2):
            await requests.send(task, "cancel", None)
        else:
            await requests.send_bulk("cancel", TaskSelection(tokens=[task]))
        self._oracle.cancelled(_side_effects(item for item in self._root.walk() if item.task == task))
        process.cluster.probes.hit("batch.cancelled_after_failing")

    def check_final_state(self, cluster: SimulatedCluster) -> None:
        self._oracle.raise_deferred()
