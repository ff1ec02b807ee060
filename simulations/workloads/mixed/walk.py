"""Executes the node types that `simulations.workloads.mixed.plans` adds to those of `same-way` and `long-turns`.

A generated handler is a tree. A node of form ``x`` is executed by the method ``_x``. `given` is a digest of the results
before the node, and `what` is the unique name of its effect.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, cast

import msgspec

from simulations.oracles.delivery.mixed import RequestedStep
from simulations.workloads.mixed.bank import ASKED, Account, Caller, Card, debit_card, debit_of, function_named, pay_fee
from simulations.workloads.replay.long_turns import InnerWalk
from simulations.workloads.replay.tools import CALLER, Down
from simulations.workloads.replay.walk import _tasks

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from participant import BlockingContext, Context
    from simulations.cluster.participant import ParticipantProcess
    from simulations.oracles.delivery.cancels import JobRun
    from simulations.oracles.delivery.replay import TurnRun
    from simulations.workloads.mixed.workload import Mixed
    from simulations.workloads.replay.trees import Node


class Bill(msgspec.Struct, frozen=True):
    """Asks a cashier to pay."""

    what: str


class MixedWalk(InnerWalk):
    """One execution of one round of a job, or of its cleanup after a cancellation."""

    def __init__(
        self,
        workload: Mixed,
        process: ParticipantProcess,
        ctx: Context,
        run: TurnRun,
        job: JobRun,
        *,
        cleans_up: bool = False,
    ) -> None:
        super().__init__(workload, process, ctx, run)
        self.run = run
        self._mixed = workload
        self._bank = workload.tools
        self._job = job
        self._cleans_up = cleans_up

    def _asks(self, what: str) -> None:
        is_cancelled = self._job.cancelled or self._mixed.oracle.is_cancelled_here(self._process, self._job.name)
        asked = RequestedStep(self._job, what, self._cleans_up, after_cancellation=is_cancelled)
        ASKED.set(Caller(self._bank, asked))
        CALLER.set(self._run.so_far())

    async def end(self, path: str, what: str, call: Callable[[], Awaitable[Any]], *, is_answer: bool = False) -> Any:  # noqa: ANN401 - the call's own
        """Run a step, question or call, and also report the request and its result to the `mixed` oracle."""

        async def checked() -> object:
            result = await call()
            self._mixed.oracle.got(what, result)
            return result

        self._asks(what or path)
        return await super().end(path, what, checked, is_answer=is_answer)

    async def close(self) -> None:
        """Run the round's final step, which may fail once."""
        self._asks("close")
        await self._ctx.step(self._bank.close, self._run.job, idempotent=True)

    # --- leaves -------------------------------------------------------------------------------------------------------

    async def _inner(self, node: Node, given: str) -> object:
        if not self._mixed.oracle.is_cancelled_here(self._process, self._job.name):
            self._mixed.oracle.cancels.jobs[self._job.name].has_acted = True  # the step is not repeatable
        return await super()._inner(node, given)

    async def _bare(self, node: Node, given: str) -> object:
        return await self._step(node._replace(how="method"), given)

    async def _object(self, node: Node, given: str) -> object:
        ctx = self._ctx
        what = self._named(node)
        cents = int(node.seconds)
        self._process.cluster.probes.hit(f"way.object.{node.how}")
        shapes: dict[str, tuple[Any, ...]] = {
            "card": (Card(what).debit,),
            "argument": (debit_card, Card(what)),
            "account": (Account(what).debit,),
            "closure": (debit_of(Account(what)),),
        }
        function, *arguments = shapes[node.how]
        return await self.end(node.path, what, lambda: ctx.step(function, *arguments, cents))

    async def _call(self, node: Node, given: str) -> object:
        if "calls" not in self._mixed.options.features:
            return await self._once(node._replace(form="once", how="method"), given)
        return await super()._call(node, given)

    async def _bill(self, node: Node, given: str) -> object:
        if "calls" not in self._mixed.options.features:
            return await self._call(node, given)
        what = self._named(node)
        cashier = self._mixed.request(what)[0]
        return await self.end(node.path, what, lambda: self._ctx.call(cashier, Bill(what), timeout=None))

    async def _renamed(self, node: Node, given: str) -> object:
        what = self._named(node)
        name = "new_fee" if self._mixed.code.is_new(self._process) else "old_fee"
        ctx = self._ctx
        find = self._bank.find
        if self._mixed.options.change == "step":
            return await self.end(node.path, what, lambda: ctx.step(pay_fee, what, name=name, resolve=find))
        return await self.end(node.path, what, lambda: ctx.step(function_named(name), what, resolve=find))

    async def _services(self, node: Node, given: str) -> None:
        """Try each service in turn. If all are down the attempt fails, and its retry may get a different result."""
        for child in node.children:
            what = self._named(child)
            self._asks(what)
            try:
                await self._ctx.step(
                    self._bank.service, what, child.how == "back", idempotent=True, **self._catchable()
                )
            except Down:
                if child is node.children[-1]:
                    raise
            else:
                return

    async def _limited(self, node: Node, given: str) -> None:
        """Run a 200 ms step under a timeout whose error is not caught."""
        what = self._named(node)
        self._asks(what)
        options: dict[str, Any] = {node.how: True}
        # A retry must have time to get the recorded result. It writes its history, reads the entry, and claims it.
        seconds = max(node.seconds, 3 * self._mixed.write_seconds)
        await asyncio.wait_for(self._ctx.step(self._bank.slow, what, 0.2, **options), seconds)

    # --- queues and threads -------------------------------------------------------------------------------------------

    async def _queue(self, node: Node, given: str) -> object:
        """Run the children through a queue with worker tasks, as in the asyncio documentation."""
        queue: asyncio.Queue[Node] = asyncio.Queue()
        results: dict[str, str] = {}
        for child in node.children:
            queue.put_nowait(child)

        async def work() -> None:
            while True:
                item = await queue.get()
                results[item.path] = await self.node(item, given)
                queue.task_done()

        async with _tasks(work() for _ in range(int(node.how))):
            await queue.join()
        return sorted(results.items())

    async def _background(self, node: Node, given: str) -> object:
        """A task that the handler does not cancel when it is cancelled itself."""
        task = asyncio.create_task(self.node(node.children[0], given))
        task.add_done_callback(lambda _: task.cancelled() or task.exception())
        await asyncio.wait({task})
        return task.result()

    async def _in_thread(self, node: Node, given: str) -> object:
        """A tool loop in a real thread, which makes its calls through ``ctx.blocking``."""
        steps = node._replace(form="chain", path=f"{node.path}~")

        def tool_loop() -> object:
            ctx = cast("Context", _Blocking(self._ctx.blocking))
            chain = MixedWalk(self._mixed, self._process, ctx, self._run, self._job).node(steps, given)
            try:
                chain.send(None)
            except StopIteration as end:
                return end.value
            raise AssertionError("a walk in a thread blocks, and never awaits")

        return await asyncio.to_thread(tool_loop)


class _Blocking:
    """Gives ``ctx.blocking`` an async interface for use in a thread. Each call blocks, so it never suspends."""

    def __init__(self, ctx: BlockingContext) -> None:
        self._ctx = ctx

    def __getattr__(self, name: str) -> Callable[..., Awaitable[object]]:
        async def call(*arguments: object, **settings: object) -> object:
            return getattr(self._ctx, name)(*arguments, **settings)

        return call
