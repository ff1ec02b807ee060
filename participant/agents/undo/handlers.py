"""The internal handlers for the undo, redo and copy commands.

An undo that spans several agents is a chain of `Move` calls. Each agent checks that it can revert, calls the next one,
and reverts only after that one has. An agent handles nothing else while it calls, and calls survive crashes. So either
all agents revert or none does.

The first agent plans the chain from read-only queries (`Look`). Each agent's *stamp* changes with its undo stack, and
shows whether the plan is still current.
"""

from __future__ import annotations

import logging
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, Final, cast

import msgspec
from msgspec.structs import replace

from participant.agents.agent import Handler
from participant.agents.calls.errors import CallFailed
from participant.agents.mailbox.cancelling import CANCELLATION
from participant.agents.persistence.files import FileResult
from participant.agents.scheduling.schedules import CANCEL_TIMER_TYPE
from participant.agents.undo.queries import add_conflicts, summary, timer_rows, without_declared
from participant.agents.undo.stack import messages_in
from participant.agents.undo.values import StateOverlay
from protocol import checks
from protocol.calls import CHAT_PREFIX, encode
from protocol.envelope import OUTSIDE, Timer
from protocol.errors import Refused, describe
from protocol.history.records import REDONE, UNDONE
from protocol.limits import UNDO_PAUSES, UNDO_QUERY_SECONDS, UNDO_ROWS_MAX
from protocol.undo.cascade import Cascade, newest_input, require_previewed, require_undo, start_of
from protocol.undo.orders import Copy, Look, Move, Redo, RestoreFiles, Rewind, Undo, Whole, read_answer, refusal
from protocol.undo.records import Timers, Trees
from protocol.undo.report import AgentChange, FileReport, UndoReport

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Container, Iterator

    from participant.agents.context import Context
    from participant.agents.hosting.host import AgentHost
    from participant.agents.undo.manager import UndoManager

log = logging.getLogger("cleancut.participant.turns")

_COMMANDS: Final = {cls.__cleancut_message__[0]: cls for cls in (Undo, Redo, Rewind, RestoreFiles, Copy, Move)}
_OUTDATED: Final = "outdated"
_COPY_SECONDS: Final = 600
"""A copy of files waits for an epoch."""


def handler_of(name: str) -> tuple[Callable[[bytes], Any], Handler] | None:
    """The decoder and handler of a command, or None if there is no such command."""
    return (
        (partial(msgspec.msgpack.decode, type=_COMMANDS[name]), Handler(name, _handle_command))
        if name in _COMMANDS
        else None
    )


async def _handle_command(
    _agent: object, ctx: Context, command: Undo | Redo | Rewind | RestoreFiles | Copy | Move
) -> Any:  # noqa: ANN401 - plain data
    host = ctx.host
    if isinstance(command, Move) == (ctx.source == OUTSIDE):
        return refusal(Refused("bad-message", f"{ctx.source} is not allowed to send this command"))
    try:
        require_undo(host.id, host.agent.__cleancut_undo__)
        turn = _CommandTurn(host, ctx)
        if isinstance(command, Rewind):
            return msgspec.to_builtins(await turn.rewind(command))
        if isinstance(command, RestoreFiles):
            return msgspec.to_builtins(await turn.restore_files(command))
        if isinstance(command, Copy):
            changes = await turn.copy(command)
        else:
            changes = await (turn.move(command) if isinstance(command, Move) else turn.lead(command))
    except Refused as error:
        return refusal(error)
    return msgspec.to_builtins(UndoReport(done=True, agents=changes))


class _CommandTurn:
    """Executes one command within a turn. Its methods raise `Refused` before they change anything."""

    def __init__(self, host: AgentHost, ctx: Context) -> None:
        self._host = host
        self._ctx = ctx
        self._manager = cast("UndoManager", host.undo)
        self._stack = self._manager.past()

    def _ask(self, agent: str, query: Look, seconds: float = UNDO_QUERY_SECONDS) -> Awaitable[Any]:
        return self._ctx.call(agent, query, answer=Any, timeout=seconds, diverged="anew")

    async def lead(self, command: Undo | Redo) -> list[AgentChange]:
        """Plan an undo or redo across agents and start the chain, retrying while the obstacles are temporary."""
        view = self._stack.view()
        if isinstance(command, Undo) and not command.before and newest_input(view):
            raise Refused(
                "bad-value",
                checks.UNBOUND_UNDO.describe(
                    "after a restore this undo could revert another input. "
                    f"Name the one to undo, such as the newest: before={newest_input(view)!r}"
                ),
            )
        if isinstance(command, Undo):
            require_previewed(self._host.id, view, command)
        why = ""
        for attempt, delay in enumerate((*UNDO_PAUSES, None)):
            places, obstacles = await Cascade(self._host.id, view, self._ask, Look(attempt=attempt)).plan(command)
            why = "; ".join(obstacle.why for obstacle in obstacles[:3])
            try:
                if not obstacles:
                    return await self.move(
                        Move(bytes(self._ctx.message_id), places, command.overwrite or msgspec.UNSET)
                    )
            except Refused as error:
                # After a rollback the first queries are replayed, while messages may have arrived in another order.
                if error.code != _OUTDATED:
                    raise
                why = str(error)
            if delay is None or not all(obstacle.passing for obstacle in obstacles):
                break
            await self._ctx.sleep(delay)
        raise Refused("tied", f"nothing has changed: {why}. To change only {self._host.id}, pass alone=True")

    async def rewind(self, command: Rewind) -> FileReport:
        """Undo a chat's messages at this agent alone."""
        agent = self._host.id
        view = self._stack.view()
        start = start_of(agent, view, Undo(command.before))
        for turn in view.handled:
            if turn.number < (start.first or 0):
                continue
            if not turn.origin.startswith(CHAT_PREFIX) or turn.source not in {OUTSIDE, agent}:
                raise Refused("tied", f"{agent} has handled a message that is not from a chat endpoint. Use undo")
            # The other agent would get the message a second time, and repeat its steps.
            if any(sent.target != agent for sent in turn.sent):
                raise Refused("tied", f"{agent} has passed work to another agent. Use undo, which reverts both")
        with self._or_refused():
            records = self._stack.goal(start.first).records
        if any(effect.kind == "output" for record in records for effect in record.world):
            raise Refused("tied", f"{agent} has emitted an output, which a new reply would emit again")
        skipped = self._skipped_workspaces(command)
        _, reverted = await self._move(Move(bytes(self._ctx.message_id), [start]), skipped)
        if self._host.files is None:
            return FileReport()
        if reverted.before != reverted.after:
            self._stack.add_rewound(Trees(command.before, self._ctx.wall(), reverted.before, reverted.after))
        report = await self._host.files.manager.undo.report(reverted)
        return replace(report, id=command.before, skipped=sorted(skipped))

    def _skipped_workspaces(self, command: Rewind) -> set[str]:
        files = self._host.files
        if files is None or command.revert_files:
            return set()
        if command.revert_files is False:
            return set(files.cells)
        # A chat has no preview, and what a person saved while a tool ran would be reverted with the tool's work.
        return files.shared

    async def restore_files(self, command: RestoreFiles) -> FileReport:
        """Reverse what a rewind has done to the files. To later undos, that is like a person's edit."""
        files = self._host.files
        rewinds = [row for row in self._stack.rewound() if row.origin == command.before]
        if files is None or not rewinds:
            raise Refused(
                "not-kept", f"{self._host.id} keeps no files from that edit. See `cleancut files list --trees`"
            )
        with self._or_refused():
            restored = await files.manager.undo.revert(rewinds, "a chat's request for earlier files", overwrite=False)
            report = await files.manager.undo.report(restored)
        self._apply([], {}, restored)
        return replace(report, id=command.before)

    def _is_outdated(self, stamp: bytes) -> bool:
        # The stamp does not reflect everything that can delay a move: `on_restored` leaves it unchanged, and after a
        # rollback a plan may name exactly the stamp that the agent has after the intervening turns.
        held_up = CANCELLATION in self._host.journals.get(self._ctx.turn_id, ())
        return (held_up or stamp != self._stack.head.stamp or bool(self._host.retries)) and not self._manager.is_bound()

    async def move(self, move: Move) -> list[AgentChange]:
        """Undo or redo at this agent, and at those after it in the chain."""
        changes, _ = await self._move(move, ())
        return changes

    async def _move(self, move: Move, skip: Container[str]) -> tuple[list[AgentChange], FileResult]:
        host = self._host
        past = self._stack
        files = self._host.files
        index = next((index for index, place in enumerate(move.places) if place.agent == host.id), None)
        if index is None or (index and self._is_outdated(move.places[index].stamp)):
            raise Refused(_OUTDATED, f"{host.id} has just received other work")
        with self._or_refused():
            goal = past.goal(move.places[index].first)
            writes = goal.state.writes()
            is_undo = goal.end < past.head.end
            reverted = FileResult({}, {}, [])
            # Writing files can fail, so it comes before the next agent moves.
            if files is not None:
                why = "an undo" if is_undo else "a redo"
                reverted = await files.manager.undo.revert(goal.files, why, overwrite=bool(move.overwrite), skip=skip)
        if index == 0:
            move = replace(move, timer_tasks=goal.timer_tasks())
        others = await self._pass_on(move, index + 1)
        outcome = UNDONE if is_undo else REDONE
        past.move_to(goal, move, self._manager.timers(goal.timers), Trees("", 0, reverted.before, reverted.after))
        self._apply(writes, goal.timers, reverted)
        self._manager.moved = self._ctx, past, outcome, messages_in(goal.records)
        return [add_conflicts(summary(host, goal), reverted.conflicts), *others], reverted

    async def _pass_on(self, move: Move, index: int) -> list[AgentChange]:
        if index == len(move.places):
            return []
        try:
            answer = await self._ctx.call(move.places[index].agent, move, answer=Any, timeout=None, diverged="replay")
        except CallFailed as error:
            # The request may still be handled later, but will be refused: a deadlock has marked it as cancelled, and a
            # dead letter has changed the stamp.
            raise Refused("tied", f"nothing has changed: {error}") from None
        return cast("UndoReport", read_answer(answer, UndoReport)).agents

    async def copy(self, command: Copy) -> list[AgentChange]:
        host = self._host
        if command.source.partition("/")[0] not in host.agent.__cleancut_kinds__:
            raise Refused("bad-value", f"{host.id} cannot be a copy of {command.source}, which is of another kind")
        if not self._stack.head.fresh or command.source == host.id:
            raise Refused("agent-exists", f"{host.id} is in use: give the copy a new name")
        with self._or_refused():
            query = Look(waiting=bool(command.before), copy=command)
            source: Whole = read_answer(await self._ask(command.source, query, _COPY_SECONDS), Whole)
            if source.version != host.agent.state_version:
                raise Refused("does-not-fit", f"{command.source} has another state_version: try again after the deploy")
            if command.timers is None and any(source.timers.values()):
                raise Refused(
                    "bad-value",
                    checks.COPIED_TIMERS.describe(
                        f"{command.source} has timers, whose work both agents would do. Leave them out with "
                        "timers=False (--no-timers), or accept that with timers=True (--timers)"
                    ),
                )
            state = StateOverlay(host.state)
            state.forms = dict.fromkeys(state.slots()) | {(name, key): data for name, key, data in source.values}
            writes = state.writes()
            copied = FileResult({}, {}, [])
            if host.files is not None:
                copied = await host.files.manager.undo.copy(source.ticket, source.trees)
        await self._ctx.sleep(0)  # makes the query's answer durable, so a replay copies the same state
        self._apply(writes, dict.fromkeys(without_declared(self._manager.timers())) | source.timers, copied)
        self._manager.moved = self._ctx, None, "", ()
        timers = [*timer_rows(dict.fromkeys(source.timers), source.timers)]
        if timers:
            log.warning(
                "%s has copies of the timers of %s (%s), so both agents will do that work, even in steps with key=. "
                "To leave timers out, copy with timers=False",
                host.id,
                command.source,
                ", ".join(sorted({row["type"] for row in timers})),
            )
        return [AgentChange(host.id, timers=timers[:UNDO_ROWS_MAX], more=len(timers[UNDO_ROWS_MAX:]))]

    @contextmanager
    def _or_refused(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            if isinstance(error, Refused) or self._manager.is_bound():
                raise
            why = f"nothing has changed: {self._host.id} cannot load that state: {describe(error)}"
            raise Refused("does-not-fit", why) from error

    def _apply(self, writes: list[Callable[[], object]], timers: Timers, files: FileResult) -> None:
        """Write the target state, workspaces and timers into the open turn."""
        ctx = self._ctx
        own = self._host.id
        for write in writes:
            write()
        if self._host.files is not None:
            for name, tree in files.after.items():
                self._host.files.cells[name].set(tree)
                self._host.files.change_sets[name] = [(files.before[name], tree)]
        for key, timer in timers.items():
            ctx.set_timer(0, (CANCEL_TIMER_TYPE, 1, b"\xc0"), Timer(key))
            if timer is not None and ctx.timers:
                # The restored timer keeps its task and headers, but is a new message that replaces any with its key.
                due, left, old = timer
                new = ctx.timers[-1][1]
                again = replace(old.timer or Timer(key), of_tick=False)
                new = replace(old, id=new.id, source=own, target=own, taken_in=new.taken_in, attempts=0, timer=again)
                ctx.timers[-1] = max(0, min(left, due - ctx.wall())), new, encode(new)
