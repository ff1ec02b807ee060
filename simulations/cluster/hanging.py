"""Detects handlers that hang forever, and reports what they are waiting for.

After the fault phase, every running turn must finish within a time limit. Otherwise it violates liveness (L9): its
agent handles no more messages, although epochs still commit. A turn that deliberately sleeps longer is recognized by a
timer that stays pending for the whole period. A polling loop also has timers, but keeps creating new ones.

The error message shows the turn's stack, and the stacks of the tasks that it awaits.
"""

from __future__ import annotations

import asyncio
import linecache
from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from participant.state.fields import TURN_CONTEXT
from simulations.world.event_queue import SECOND, StepsExhausted
from simulations.world.violations import LivenessViolation

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from participant.agents.hosting.host import AgentHost
    from participant.agents.hosting.turn import Turn
    from participant.runtime.execution.scheduling.scheduler import TurnScheduler
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.event_loop import SimulatedLoop
    from simulations.cluster.participant import ParticipantProcess

FRAMES_MAX: Final = 8
TASKS_MAX: Final = 4
_NAMED_MAX: Final = 4


@dataclass(slots=True)
class RunningTurn:
    """A turn that awaits."""

    process: ParticipantProcess
    loop: SimulatedLoop
    scheduler: TurnScheduler
    host: AgentHost
    turn: Turn
    task: asyncio.Task[Any]
    began: int
    """Instant at which it was first seen."""

    def timers(self) -> list[asyncio.TimerHandle]:
        """Timers that the turn's code and its tasks have set, and that have not fired."""
        return self.loop.timers_where(lambda context: context.get(TURN_CONTEXT) is self.turn.context)

    def handler(self) -> Any:  # noqa: ANN401 - whatever can be awaited
        """Return the handler's coroutine, skipping the scheduler's frames."""
        coroutine: Any = self.task.get_coro()
        while getattr(coroutine, "__qualname__", "").startswith(("TurnExecutor.", "finish_script")):
            coroutine = coroutine.cr_await
        return coroutine


def running_turns(process: ParticipantProcess, loop: SimulatedLoop, scheduler: TurnScheduler) -> list[RunningTurn]:
    """Turns that await now; none if the process is dead."""
    return [
        RunningTurn(process, loop, scheduler, host, host.turn, worker.task, process.now)
        for worker, host in scheduler._handlers.running.items()  # noqa: SLF001 - an oracle looks at what the driver has
        if process.alive and host.turn is not None and worker.task is not None
    ]


def check_turns_finish(cluster: SimulatedCluster, turns: Sequence[RunningTurn], patience_ns: int) -> None:
    """Check that every running turn finishes or is deliberately sleeping (L9).

    Args:
        cluster: The cluster, after all faults have ended.
        turns: The running turns of all processes.
        patience_ns: Virtual time that a turn may take from now on.

    Raises:
        LivenessViolation: A turn hangs.
    """
    waiting = [(running, running.timers()) for running in turns]
    if not waiting:
        return

    def unfinished() -> list[tuple[RunningTurn, list[asyncio.TimerHandle]]]:
        return [(entry, timers) for entry, timers in waiting if entry.process.alive and entry.host.turn is entry.turn]

    def ended() -> bool:
        return not unfinished()

    world = cluster.world
    try:
        if world.run(world.now + patience_ns, until=ended):
            return
        spent = f"{patience_ns / SECOND:.0f} s after the last fault"
    except StepsExhausted as error:
        spent = f"after {error}"
    stuck = [
        running
        for running, timers in unfinished()
        if not any(map(running.loop.is_set, timers))
        and all(question.deadline is None for question in running.host.questions.values())
        and not running.scheduler.calls.will_time_out(running.host.id)
    ]
    if not stuck:
        return
    lines = [describe(running, world.now) for running in stuck[:_NAMED_MAX]]
    if len(stuck) > _NAMED_MAX:
        lines.append(f"and {len(stuck) - _NAMED_MAX} more")
    raise LivenessViolation("L9", f"waiting for ever, {spent}: " + "; ".join(lines))


def describe(running: RunningTurn, now: int) -> str:
    """Describe a hanging turn: its agent, handler, duration and stack."""
    seconds = (now - running.began) / SECOND
    lines = [
        f"{running.host.id}: {_name_of(running)}, on a {running.turn.envelope.type} since {seconds:.1f} s",
        *_stack(running.handler()),
    ]
    future = _awaited_by(running.task)
    for _ in range(TASKS_MAX):
        future = _first_open(future)
        if not isinstance(future, asyncio.Task):
            break
        lines += [f"which awaits the task {future.get_name()}", *_stack(future.get_coro())]
        future = _awaited_by(future)
    return "\n    ".join(lines)


def _name_of(running: RunningTurn) -> str:
    code = getattr(running.handler(), "cr_code", None)
    return str(getattr(code, "co_qualname", "") or getattr(code, "co_name", "a handler"))


def _awaited_by(task: asyncio.Task[Any] | None) -> asyncio.Future[Any] | None:
    return getattr(task, "_fut_waiter", None)  # there is no public way


def _first_open(future: asyncio.Future[Any] | None) -> asyncio.Future[Any] | None:
    """The first part of a `gather` that is not done."""
    for child in getattr(future, "_children", ()):
        if not child.done():
            return _first_open(child)
    return future


def _stack(coroutine: Any) -> Iterator[str]:  # noqa: ANN401 - whatever can be awaited
    """File, line and source of each frame, the outermost first."""
    yield from islice(_frames(coroutine), FRAMES_MAX)


def _frames(coroutine: Any) -> Iterator[str]:  # noqa: ANN401 - as above
    while coroutine is not None:
        for kind in ("cr", "ag", "gi"):
            frame = getattr(coroutine, f"{kind}_frame", None)
            if frame is not None:
                file = frame.f_code.co_filename
                line = frame.f_lineno
                source = linecache.getline(file, line).strip()
                yield f"{file.rsplit('/', 1)[-1]}:{line} in {frame.f_code.co_name}: {source}"
                coroutine = getattr(coroutine, "gi_yieldfrom" if kind == "gi" else f"{kind}_await")
                break
        else:
            return
