"""Query parsing and response types for the task list. A task is all turns caused by one input."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping
from typing import Final

import msgspec

from protocol import substates
from protocol.epochs.journal import RECEIVE
from protocol.errors import ConfigError, LimitExceeded
from protocol.headers import label_headers, labels_in
from protocol.history.records import DROPPED, NOTES, QUEUED, RUNNING, WAITING, Turn, as_note, note_of
from protocol.history.summaries import DONE, STATES, turn_key
from protocol.history.tasks import NO_END, OPEN, TaskMatch, TaskQuery, TaskReader
from protocol.history.totals import spreads
from protocol.limits import CONSULT_ROWS_MAX, TOKEN_CHARS_MAX
from protocol.offline.history import Lookup, Unanswered, shown_turn
from protocol.task_counts import TaskCounts
from protocol.task_selection import TaskSelection

_LABEL: Final = "label."
_NAMES: Final = (
    "state",
    "workflow_status",
    "kind",
    "parent",
    "prefix",
    "search",
    "since_ms",
    "until_ms",
    "before",
    "limit",
    "all_running",
    "progress",
)
_LISTED_STATES: Final = (*STATES, "paused", OPEN, *substates.LIVE_FILTERS, *substates.ENDED_FILTERS)
_REASON_CHARS_MAX: Final = 500


class ListedTask(msgspec.Struct, kw_only=True):
    """One task of a list."""

    token: str
    """The input's token, or else its id."""
    state: str
    """``failed``, ``waiting`` for input, ``running``, ``paused``, ``cancelled``, ``undone`` or ``done``."""
    substate: str = ""
    """[What the views show](docs/reference/tasks.md#states), such as ``held``. Timers count only with ``progress``."""
    agent: str
    """The agent that received the input."""
    type: str
    """The input's message type."""
    labels: dict[str, str]
    """The input's labels."""
    began_ms: float
    """Start of the turn that handled the input."""
    changed_ms: float
    """When a turn of it last ended or began to wait, within the time that was asked for."""
    at: str
    """The agent whose turn gives it its state; empty: it is done."""
    reason: str
    """The question, the awaited message or the error, cut after 500 characters."""
    status: str = ""
    """If the input has started a workflow: its latest ``ctx.set_status``."""
    kinds: dict[str, TaskCounts] = {}
    """With ``progress``: its messages, by the kind of the receiving agent."""
    unfinished: dict[str, dict[str, int]] = {}
    """With ``progress``: its running and queued messages, by kind and substate."""
    retryable: int = 0
    """With ``progress``: how many of them have failed and can be retried."""
    retrying: int = 0
    """With ``progress``: how many of the queued ones have failed, and wait for their next attempt."""
    children: dict[str, int] = {}
    """With ``progress``: how many children of a workflow are in each state."""
    cursor: str
    """Its position in the list."""


class TaskList(msgspec.Struct, kw_only=True):
    """A page of tasks."""

    tasks: list[ListedTask]
    """The one that changed last comes first."""
    more: bool
    """Whether there is another page."""
    before: str | None
    """The cursor for the next page."""
    unanswered: list[Unanswered]
    """Empty if nothing is missing. Otherwise tasks may be missing, or have another state by now."""
    children: dict[str, int] = {}
    """With ``parent``: how many of its children, on all pages, are in each state."""


def parse_task_query(query: Mapping[str, str]) -> TaskQuery:
    """Read the query of ``GET /v1/tasks``. Raises `ConfigError`."""
    # A misspelled filter would give a list that looks right.
    if unknown := [name for name in query if name not in _NAMES and not name.startswith(_LABEL)]:
        raise ConfigError(ascii(unknown[0][:60]), f"there is no such filter; use {', '.join(_NAMES)} or label.NAME")
    state = query.get("state", "")
    kind = query.get("kind", "")
    before = query.get("before", "")
    if state and state not in _LISTED_STATES:
        raise ConfigError("state", f"{state[:60]!a} is not one of {', '.join(_LISTED_STATES)}")
    if not re.fullmatch(r"[\w.-]*", kind):
        raise ConfigError("kind", f"{kind[:60]!a} is not a valid kind; the kind of the agent claim/4711 is claim")
    if not (cursor := re.fullmatch(r"([0-9]{1,19})-([0-9]{1,10})", before or f"{NO_END}-0")):
        raise ConfigError("before", f"{before[:60]!a} is not a valid cursor; use the one from the previous page")
    try:
        labels = label_headers(
            {name.removeprefix(_LABEL): value for name, value in query.items() if name.startswith(_LABEL)}
        )
    except LimitExceeded as error:
        raise ConfigError("label", str(error)) from None

    def number(name: str, default: int) -> int:
        if not re.fullmatch(r"[0-9]{0,18}", text := query.get(name, "")):
            raise ConfigError(name, f"{text[:60]!a} is not a whole number")
        return int(text or default)

    since = number("since_ms", 0) * 1000
    until = number("until_ms", NO_END // 1000) * 1000 + 999
    if since > until:
        raise ConfigError("since", "must not be later than until")
    is_substate = state in substates.LIVE_FILTERS or state in substates.ENDED_FILTERS
    return TaskQuery(
        state=substates.ENDED_FILTERS.get(state, "") if is_substate else state,
        substate=state if is_substate else "",
        status=query.get("workflow_status", ""),
        kind=kind,
        parent=query.get("parent", ""),
        prefix=query.get("prefix", ""),
        search=query.get("search", ""),
        labels=labels_in(tuple(labels.items())),
        since=since,
        until=until,
        before=(int(cursor[1]), int(cursor[2])),
        limit=max(1, min(number("limit", 50), CONSULT_ROWS_MAX)),
        all_running=query.get("all_running") in {"1", "true"},
    )


def read_selection(given: Mapping[str, object]) -> TaskSelection:
    """Check the arguments of a bulk action. Raises `ConfigError`."""
    try:
        selection = msgspec.convert(given, TaskSelection)
    except msgspec.ValidationError as error:
        raise ConfigError("tasks", str(error)) from None
    # An empty variable in a script must not cancel everything.
    has_filter = bool(selection.labels or selection.state or selection.kind or selection.prefix)
    if has_filter == (selection.tokens is not None):
        raise ConfigError("tasks", "select them either by labels, state, kind and prefix, or by their tokens")
    for token in selection.tokens or ():
        if not (0 < len(token) <= TOKEN_CHARS_MAX and token.isprintable()):
            raise ConfigError("tokens", f"{token[:60]!a} is not 1 to {TOKEN_CHARS_MAX} printable characters")
    query_of(selection)
    return selection


def query_of(selection: TaskSelection) -> TaskQuery:
    """Convert the filters of a bulk action. Raises `ConfigError`."""
    labels = {_LABEL + name: value for name, value in selection.labels.items()}
    return parse_task_query({"state": selection.state, "kind": selection.kind, "prefix": selection.prefix, **labels})


def list_tasks(lookup: Lookup, wanted: TaskQuery, *, progress: bool = False) -> TaskList:
    """A page of tasks. It blocks, and raises `StoreError`."""
    wanted = msgspec.structs.replace(wanted, overrides=lookup.overrides)
    present = [as_note(turn) for turn in lookup.unstored if turn.outcome == "open"]
    reader = TaskReader(*lookup.source, [turn for turn in lookup.unstored if turn.outcome != "open"])
    if lookup.durable_until is not None:
        # A workflow that runs again may end differently, so a turn that a crash can undo still counts as running.
        reported = {turn_key(note) for note in present}
        undoable = (turn for turn in reader.after(lookup.durable_until) if turn_key(turn) not in reported)
        present += (
            note_of(msgspec.structs.replace(turn, reason="", substate=""), RUNNING, turn.number, [])
            for turn in undoable
        )
    tasks, more = reader.page(wanted, present)
    before = None
    if more and tasks:
        before = _cursor_of(tasks[-1])
        if wanted.all_running:
            tasks += reader.running(msgspec.structs.replace(wanted, before=tasks[-1].place), present)
    live = {turn_key(note): note for note in present}
    blocked = {note.message.origin: note for note in present if note.is_blocked}
    held = {note.message.origin: note for note in present if note.substate == substates.HELD}
    tasks = [_with_live_cause(task, live, blocked, held) for task in tasks]
    rows = [_row(task, wanted.overrides.get(task.token, task.state), reader) for task in tasks]
    if wanted.substate:
        pairs = zip(rows, tasks, strict=True)
        rows = [row for row, task in pairs if substates.is_selected(wanted.substate, row.substate, task.substates)]
    rows = [row for row in rows if wanted.status in {"", row.status}]
    # The index also has the labels that a send has added within its task.
    rows = [row for row in rows if wanted.labels.items() <= row.labels.items()]

    def count_states(children: Mapping[str, str]) -> dict[str, int]:
        return dict(Counter(wanted.overrides.get(child, state) for child, state in sorted(children.items())))

    of_parent = reader.children(wanted.parent, wanted.since, present) if wanted.parent else {}
    if progress and rows:
        totals = lookup.totals_by_task([row.token for row in rows])
        firsts = [task.first for task in tasks if _may_have_children(task.first)]
        children = reader.children_by_task(firsts, present) if firsts else {}
        for row in rows:
            row.kinds = totals[row.token].counts_by_kind()
            row.began_ms = min(totals[row.token].began_ms or row.began_ms, row.began_ms)  # as on the task's own page
            row.children = count_states(children.get(row.token, {}))
    return TaskList(
        tasks=rows,
        more=before is not None,
        before=before,
        unanswered=lookup.missing(reader),
        children=count_states(of_parent),
    )


def _may_have_children(first: Turn) -> bool:
    """A cheap test that spares most tasks the search for their children."""
    return first.outcome in NOTES or spreads(first)


def _with_live_cause(
    task: TaskMatch, live: Mapping[int, Turn], blocked: Mapping[str, Turn], held: Mapping[str, Turn]
) -> TaskMatch:
    """Prefer a turn's present wait or error to that of a stored note with the same state."""
    if task.token in held and substates.FAILED not in task.substates:
        return task._replace(cause=held[task.token])
    if task.state == RUNNING and task.token in blocked:
        return task._replace(cause=blocked[task.token])  # its other turns may only be waiting for that one
    note = None if task.cause is None else live.get(turn_key(task.cause))
    if note is None or note.outcome != task.state:
        return task
    has_failed = note.outcome != WAITING and bool(note.reason)
    awaits_message = any(step.kind == RECEIVE for step in note.steps)
    return task._replace(cause=note) if has_failed or awaits_message else task


def _row(task: TaskMatch, state: str, reader: TaskReader) -> ListedTask:
    """Build a row. `state` differs from that of the task's records if it is paused or cancelled."""
    message = task.first.message
    # A workflow, whose task is named after it, may return despite a cancellation.
    has_returned = state == substates.CANCELLED and task.state == DONE and task.token == message.target
    reason = ""
    if task.cause is not None:
        cause = shown_turn(task.cause, reader.line)
        reason = cause.reason.removeprefix(QUEUED)
        if cause.decided_by or cause.outcome == DROPPED:
            reason = cause.outcome + (f" by {cause.decided_by}" if cause.decided_by else "")
        if state == WAITING:
            for step in cause.steps:
                if step.kind == RECEIVE:
                    reason = f"waits for {step.name}"
                    continue
                asked = f"step {step.name} is in doubt" if step.question is msgspec.UNSET else step.question
                reason = asked if isinstance(asked, str) else msgspec.json.encode(asked).decode()
    return ListedTask(
        token=task.token,
        state=state,
        substate=DONE if has_returned else substates.task_substate(state, set(task.substates)),
        agent=message.target,
        type=message.type,
        labels=labels_in(message.headers),
        began_ms=task.first.began / 1e6,
        changed_ms=task.place[0] / 1000,
        at="" if task.cause is None else task.cause.message.target,
        reason=reason[:_REASON_CHARS_MAX],
        status=task.status,
        cursor=_cursor_of(task),
    )


def _cursor_of(task: TaskMatch) -> str:
    return "{}-{}".format(*task.place)
