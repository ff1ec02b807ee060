# mypy: ignore-errors
"""Turns that await: the product's `TurnScheduler`, whose tasks run on the participant's own simulated event loop.

A turn that waits has not happened yet. So a cut records the state before it, with its message as the next one to handle. A crash drops the
loop, and the turn with it.
"""

from __future__ import annotations

import contextvars
from dataclasses import replace
from typing import TYPE_CHECKING, Any, cast

import msgspec

from participant.runtime.turns.scheduler import TurnScheduler
from protocol.errors import describe
from simulations.cluster.event_loop import SimulatedLoop
from simulations.cluster.hanging import Running, running_turns
from simulations.nodes.turns import TurnClock
from simulations.world.prng import stream
from simulations.world.state_forms import AwaitingForms

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Coroutine
    from contextvars import Context

    from participant.agents.host import AgentHost, Turn
    from participant.runtime.base.tasks import TaskSet
    from participant.runtime.turns.scheduler import _Runner
    from simulations.world.event_queue import Process

_encode = msgspec.msgpack.encode


class LoopTasks:
    """The `TaskSet` of a simulated loop. A task that fails ends the run."""

    def __init__(self, loop: SimulatedLoop) -> None:
        self._loop = loop

    def spawn(self, work: Coroutine[Any, Any, Any], *, name: str, context: Context | None = None) -> asyncio.Task[Any]:
        """As `TaskSet.spawn`."""
        task = self._loop.create_task(work, name=name, context=context)
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: asyncio.Future[Any]) -> None:
        if not task.cancelled():
            error = task.exception()
            if error is not None:
                self._loop.fail(error)


class AwaitingScheduler(TurnScheduler):
    """All turns of one process, also those that await."""

    def __init__(self, life: Process, forms: AwaitingForms) -> None:
        """Make the loop, too.

        Args:
            life: Whose turns.
            forms: Told of each turn that may be running when a cut comes.
        """
        seed = life.cluster.options.seed
        random = stream(seed, f"loop:{life.name}:{life.number}")
        self.loop = SimulatedLoop(life, random, step_ns=life.cluster.options.turn_ns)
        self._life = life
        self._forms = forms
        self._turns_context = contextvars.copy_context()
        """Context in which turns run, so that their context variables do not reach the simulator."""
        self._began: dict[AgentHost, int] = {}
        tasks = cast("TaskSet", LoopTasks(self.loop))
        super().__init__(life.hosts, clock=TurnClock(life), listener=life, tasks=tasks)

    def run(self) -> bool:
        """As `TurnScheduler.run`."""
        with self.loop.entered():
            more = self._turns_context.run(super().run)
        self.loop.check()
        return more

    def running_turns(self) -> list[Running]:
        """Turns that await now."""
        return [replace(each, began=self._began[each.host]) for each in running_turns(self._life, self.loop, self)]

    def stop(self) -> None:
        """As `TurnScheduler.stop`; the loop goes with a life that was killed."""
        super().stop()
        if self._life.alive:
            self.loop.cancel_tasks()
        else:
            self.loop.drop()

    def unwind(self) -> None:
        """Clean up after the run, so that the interpreter does not complain about tasks that were left."""
        super().stop()
        self.loop.close()

    def _turn(self, runner: _Runner, now: int) -> bool:
        host = runner.host
        envelope = host.mailbox[0][0]
        self._began[host] = now
        self._life.cluster.trace.note(now, self._life.name, "Turn", f"{host.id} {envelope.type}", envelope.id)
        self._forms.turn_begins(host)
        return super()._turn(runner, now)

    def _failed(self, runner: _Runner, turn: Turn, error: BaseException) -> None:
        self._life.note("TurnFailed", f"{runner.host.id} {turn.envelope.type}: {describe(error)}")
        super()._failed(runner, turn, error)
