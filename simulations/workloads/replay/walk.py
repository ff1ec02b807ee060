"""Executes a generated handler tree as ordinary asyncio code, and reports what it observes to the replay oracle.

A node of form ``x`` is executed by the method ``_x``. `given` is a digest of the results before the node, and `what` is
the unique name of its effect.
"""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any

from blake3 import blake3

from participant import CallTimeout, QuestionExpired
from simulations.workloads.replay.tools import CALLER, Card, Cash, Declined, Down
from simulations.workloads.replay.trees import Node
from simulations.world.prng import shuffled

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable

    from participant import Context
    from simulations.cluster.participant import ParticipantProcess
    from simulations.oracles.delivery.replay import TurnRun
    from simulations.workloads.replay.workload import SameWay

_CAUGHT = (Declined, Down, QuestionExpired, CallTimeout)


def mixed(*parts: object) -> str:
    """Return a short hex digest of the arguments."""
    return blake3(repr(parts).encode()).hexdigest(length=4)


class Walk:
    """One execution of a turn. Each node receives the preceding results, so a divergence changes later arguments."""

    def __init__(self, workload: SameWay, process: ParticipantProcess, ctx: Context, run: TurnRun) -> None:
        self._workload = workload
        self._tools = workload.tools
        self._process = process
        self._ctx = ctx
        self._run = run

    def __cleancut_parts__(self) -> tuple[()]:
        # Steps close over the walk. The oracle's notes in it differ in each run, and are no input of theirs.
        return ()

    async def node(self, node: Node, given: str) -> str:
        """Run a node, and return a digest of all that it has seen."""
        self._process.cluster.probes.hit(f"way.{node.form}")
        result = await getattr(self, f"_{node.form}")(node, given)
        if node.form not in {
            "jitter",
            "locked",
        }:  # this wait may be skipped, so its position in the order is not deterministic
            self._run.decided(node.path or "root", repr(result))
        return mixed(given, result)

    async def end(self, path: str, what: str, call: Callable[[], Awaitable[Any]], *, is_answer: bool = False) -> Any:  # noqa: ANN401 - the call's own
        """Run a step, question or call, and report its outcome to the oracle. The result must start with `what`."""
        caller = self._run.so_far()
        CALLER.set(caller)
        try:
            result = await call()
        except Exception as error:
            if isinstance(error, _CAUGHT):
                self._run.saw_error(path, f"{type(error).__name__}: {error}")
            raise
        if result is not None:  # a sleep has none
            caller.make_permanent()
        self._run.saw(path, what, result, is_answer=is_answer)
        return result

    async def question(self, path: str, text: str, seconds: float | None = None) -> str:
        """Ask the simulated users a question."""
        self._workload.people.askers[self._process, text] = self._run.so_far()
        return str(await self.end(path, text, lambda: self._ctx.ask(text, answer=str, timeout=seconds), is_answer=True))

    # --- leaves -------------------------------------------------------------------------------------------------------

    async def _once(self, node: Node, given: str) -> object:
        return await self._step(node, given, resolve=self._tools.find)

    async def _thread(self, node: Node, given: str) -> object:
        return await self._step(node._replace(how="partial"), given, resolve=self._tools.find)

    async def _idempotent(self, node: Node, given: str) -> object:
        return await self._step(node, given, idempotent=True)

    async def _model(self, node: Node, given: str) -> object:
        prompt = f"{given}, prompt {self._run.number}"
        return await self._step(node._replace(how="method"), prompt, repeatable=True, diverged="replay")

    async def _step(self, node: Node, given: str, what: str = "", **options: Any) -> object:  # noqa: ANN401 - of `ctx.step`
        tool = getattr(self._tools, node.form)
        what = what or self._named(node)
        may_fail = node.may_fail

        async def closure(token: str) -> str:
            return str(await tool(what, given, may_fail, token))

        shapes: dict[str, tuple[Any, ...]] = {
            "method": (tool, what, given, may_fail),
            "lambda": (lambda token: tool(what, given, may_fail, token),),
            "closure": (closure,),
            "partial": (partial(tool, what, given, may_fail),),
        }
        function, *arguments = shapes[node.how]
        return await self.end(node.path, what, lambda: self._ctx.step(function, *arguments, **options))

    async def _ask(self, node: Node, given: str) -> object:
        return await self.question(node.path, f"{self._named(node)} {given}", node.seconds if node.may_fail else None)

    async def _call(self, node: Node, given: str) -> object:
        what = f"{self._named(node)} {given}"
        seconds = node.seconds if node.may_fail else None
        target, request = self._workload.request(what)
        return await self.end(node.path, what, lambda: self._ctx.call(target, request, timeout=seconds))

    async def _pause(self, node: Node, given: str) -> None:
        await asyncio.sleep(node.seconds)

    async def _jitter(self, node: Node, given: str) -> None:
        await asyncio.sleep(self._workload.random.pick((0, node.seconds)))

    async def _locked(self, node: Node, given: str) -> None:
        """Like `_jitter`, but by a rate limiter, whose timer the replay does not see."""
        if self._workload.random.chance(1, 2):
            is_free = asyncio.Event()
            asyncio.get_running_loop().call_later(node.seconds, is_free.set)
            await is_free.wait()

    async def _sleep(self, node: Node, given: str) -> None:
        await self.end(node.path, "", lambda: self._ctx.sleep(node.seconds))

    async def _now(self, node: Node, given: str) -> object:
        return self._ctx.now()

    async def _random(self, node: Node, given: str) -> object:
        return self._ctx.random.random()

    async def _uuid(self, node: Node, given: str) -> object:
        return self._ctx.uuid()

    def _named(self, node: Node) -> str:
        return f"{self._run.job} {node.path}"

    # --- asyncio ------------------------------------------------------------------------------------------------------

    async def _chain(self, node: Node, given: str) -> object:
        for child in node.children:
            given = await self.node(child, given)
        return given

    async def _gather(self, node: Node, given: str) -> object:
        async with self._children(node, given) as tasks:
            return await asyncio.gather(*tasks)

    async def _group(self, node: Node, given: str) -> object:
        # A failing group cancels the task that has opened it, so it gets a task of its own.
        async with _tasks([self._in_group(node, given)]) as (task,):
            return await task

    async def _in_group(self, node: Node, given: str) -> object:
        try:
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(self.node(child, given)) for child in node.children]
        except ExceptionGroup as errors:
            raise min(errors.exceptions, key=str) from None
        return [task.result() for task in tasks]

    async def _wait(self, node: Node, given: str) -> object:
        async with self._children(node, given) as tasks:
            done, _ = await asyncio.wait(tasks, timeout=2 * node.seconds)
            return [task.result() if task in done else None for task in tasks]

    async def _race(self, node: Node, given: str) -> object:
        async with self._children(node, given) as tasks:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            return [task.result() if task in done else None for task in tasks]

    async def _as_completed(self, node: Node, given: str) -> object:
        async with self._children(node, given) as tasks:
            return [await completed for completed in asyncio.as_completed(tasks)]

    async def _wait_for(self, node: Node, given: str) -> object:
        try:
            return await asyncio.wait_for(self.node(node.children[0], given), node.seconds)
        except TimeoutError:
            return await self.node(node.children[1], mixed(given, "too late"))

    async def _timeout(self, node: Node, given: str) -> object:
        try:
            async with asyncio.timeout(node.seconds):
                return await self.node(node.children[0], given)
        except TimeoutError:
            return await self.node(node.children[1], mixed(given, "too late"))

    async def _fallback(self, node: Node, given: str) -> object:
        try:
            return await self.node(node.children[0], given)
        except _CAUGHT as error:
            given = mixed(given, type(error).__name__)
        return await self.node(node.children[1], given)

    async def _twins(self, node: Node, given: str) -> object:
        """Run two concurrent steps with the same name and arguments, each preceded by a distinct step.

        They start in random order, as in a framework, unless their tasks are all that distinguishes them.
        """
        ctx = self._ctx
        find = self._tools.find
        what = self._named(node)
        self._process.cluster.probes.hit(f"way.twins.{node.how}")
        self._workload.oracle.allow_twice(what)

        async def twin(number: int) -> object:
            path = f"{node.path}.{number}"
            with ctx.lane(f"twin {path}") if node.how == "lanes" else nullcontext():
                await self._once(Node("once", f"{path} before", how="method"), given)
                if node.how in {"tasks", "lanes"}:
                    return await self._step(Node("once", path, how="method"), given, what, resolve=find)
                if node.how != "classes":
                    return await self._once(Node("once", path, how=node.how), given)
                pay = (Card, Cash)[number](self._tools).pay
                return await self.end(path, f"{what} {number}", lambda: ctx.step(pay, what, given, resolve=find))

        order = [0, 1] if node.how == "tasks" else shuffled(self._workload.random, [0, 1])
        async with _tasks(map(twin, order)) as tasks:
            return sorted(zip(order, await asyncio.gather(*tasks), strict=True))

    def _children(self, node: Node, given: str) -> Any:  # noqa: ANN401 - that of `_tasks`
        return _tasks(self.node(child, given) for child in node.children)


@asynccontextmanager
async def _tasks(coroutines: Iterable[Coroutine[Any, Any, Any]]) -> AsyncIterator[list[asyncio.Task[Any]]]:
    """Start tasks, and cancel and await them on exit."""
    tasks = [asyncio.create_task(work) for work in coroutines]
    try:
        yield tasks
    finally:
        if not tasks[0].get_loop().dropped:  # type: ignore[attr-defined]  # the process was killed
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
