"""The agents that keep A2A tasks and run them, so that a web worker holds nothing that a kill could lose.

A `Runner` is busy as long as its task runs. So the tasks are in another agent, `Tasks`, which never waits.
"""

from __future__ import annotations

import asyncio
import logging
from dataclasses import dataclass, field, replace
from typing import Any, Final

import msgspec

from cleancut.adapters import Say
from participant import Agent, CallCancelled, CallFailed, Context, Rejected, handler, keyed, message

OPEN: Final = ("submitted", "working")
KEPT: Final = 10_000
"""Ended tasks that one `Tasks` keeps at least."""
ATTEMPTS: Final = 10
"""To give a task to its agent. They take about a minute."""


@dataclass(frozen=True)
class Note:
    """A message of a task: the caller's first one, a question, or an answer."""

    id: str
    """The caller's message id, or the token of a question."""
    parts: str
    """In the protocol's JSON."""
    question: str = ""
    """The token of the question that it is, or answers."""


@dataclass(frozen=True)
class Record:
    """A task."""

    id: str
    context: str
    agent: str
    text: str
    notes: list[Note]
    state: str = "submitted"
    result: str = ""
    """The reply as JSON, or why there is none."""
    updated: float = 0.0


@message("a2a.Open")
@dataclass(frozen=True)
class Open:
    """Adds a task, unless it is known."""

    task: Record


@message("a2a.Add")
@dataclass(frozen=True)
class Add:
    """Adds a message to a task, unless it is known."""

    task: str
    note: Note
    asked: list[str] = field(default_factory=list)
    """For an answer: the tokens of the questions that are open."""


@message("a2a.Move")
@dataclass(frozen=True)
class Move:
    """Gives a task its next state, unless it has ended. The reply is the text to work on, or None if there is no work."""

    task: str
    state: str
    result: str = ""


@message("a2a.Get")
@dataclass(frozen=True)
class Get:
    """Reads a task."""

    task: str


@message("a2a.Find")
@dataclass(frozen=True)
class Find:
    """Reads a page of tasks, the last updated first, and counts them all."""

    context: str
    state: str
    asking: list[str]
    """The tasks whose state is ``input_required``."""
    since: float
    before: tuple[float, str]
    size: int


@message("a2a.Run")
@dataclass(frozen=True)
class Run:
    """Has a task done."""

    keeper: str
    task: str
    agent: str


class Tasks(Agent, kind="a2a-tasks"):
    """The tasks of one authenticated caller, or of one context without authentication."""

    tasks = keyed(str, Record)

    def _save(self, ctx: Context, task: Record) -> None:
        self.tasks[task.id] = replace(task, updated=ctx.now().timestamp())

    @handler
    def _on_open(self, ctx: Context, order: Open) -> None:
        if (known := self.tasks.get(order.task.id)) is None:
            self._save(ctx, order.task)
        elif known.text != order.task.text:
            raise Rejected("this messageId came before with other parts: give each message an id of its own")
        if len(self.tasks) > KEPT * 1.1:
            ended = sorted((each.updated, each.id) for each in self.tasks.values() if each.state not in OPEN)
            for _, old in ended[:-KEPT]:
                del self.tasks[old]

    @handler
    def _on_add(self, ctx: Context, add: Add) -> str:
        """Returns the question of the message, or "" if it has none. An answer that comes again keeps its first question."""
        task, note = self.tasks[add.task], add.note
        if known := next((each for each in task.notes if each.id == note.id), None):
            if known.parts != note.parts and not note.question:
                raise Rejected("this messageId came before with other parts: give each message an id of its own")
            return known.question
        # A caller answers only what it has been shown.
        question = note.question or next((each.id for each in reversed(task.notes) if each.id in add.asked), "")
        if not question or task.state not in OPEN:
            return ""
        self._save(ctx, replace(task, notes=[*task.notes, replace(note, question=question)]))
        return question

    @handler
    def _on_move(self, ctx: Context, move: Move) -> str | None:
        if (task := self.tasks.get(move.task)) is None or task.state not in OPEN:
            return None
        self._save(ctx, replace(task, state=move.state, result=move.result))
        return task.text if move.state in OPEN else None

    @handler(read_only=True)
    def _on_get(self, ctx: Context, get: Get) -> Record | None:
        return self.tasks.get(get.task)

    @handler(read_only=True)
    def _on_find(self, ctx: Context, find: Find) -> tuple[list[Record], int]:
        asking = set(find.asking)
        found = [
            each
            for each in self.tasks.values()
            if find.context in {"", each.context}
            and find.state in {"", "input_required" if each.id in asking else each.state}
            and each.updated >= find.since
        ]
        found.sort(key=lambda each: (each.updated, each.id), reverse=True)
        return [each for each in found if (each.updated, each.id) < find.before][: find.size], len(found)


def ending(task: str, error: Exception) -> Move:
    """The end of a task whose call has raised. The text of a failure may hold secrets, so the caller does not get it."""
    if type(error) is Rejected and {"tool", "error"} & vars(error).keys():  # an adapter quotes an error
        logging.getLogger("cleancut.a2a").warning("task %s is rejected: %s", task, error)
        return Move(
            task, "rejected", "A tool or the model has failed. The agent's operator finds the cause in the log."
        )
    if isinstance(error, Rejected):
        return Move(task, "rejected", str(error))
    if isinstance(error, CallCancelled):
        return Move(task, "canceled")
    return Move(task, "failed", "The agent has failed. Its operator finds the cause in the log.")


class Runner(Agent, kind="a2a-runner"):
    """Gives the tasks of one context to its agent, one after the other, and notes how they end."""

    @handler
    async def _on_run(self, ctx: Context, run: Run) -> None:
        end = Move(run.task, "canceled")
        try:
            if (text := await ctx.call(run.keeper, Move(run.task, "working"), timeout=None)) is None:
                return
            try:
                reply = await ctx.call(run.agent, Say(text), answer=Any, timeout=None)
                end = Move(run.task, "completed", msgspec.json.encode(reply).decode())
            except (Rejected, CallFailed) as error:
                end = ending(run.task, error)
            except TypeError as error:
                end = Move(run.task, "failed", f"The agent's reply has no form in JSON: {error}")
            await ctx.call(run.keeper, end, timeout=None)
        except Exception as error:
            # Such as a kind that nobody hosts, which may be about to start. The first failure is in the log.
            if ctx.attempt < ATTEMPTS:
                raise
            await ctx.call(run.keeper, ending(run.task, error), timeout=None)
        except asyncio.CancelledError:
            if not ctx.cancelled:
                raise
            await ctx.call(run.keeper, end, timeout=None)


HOSTS: Final = (Tasks, Runner)
"""Add these to the ``hosts`` of the agents' program. They keep the tasks of all kinds that are served."""
