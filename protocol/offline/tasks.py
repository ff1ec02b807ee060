"""The list of tasks as the API and the command ask for it and show it."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

import msgspec

from protocol.errors import ConfigError, LimitExceeded
from protocol.headers import label_headers, labels_in
from protocol.history.records import DROPPED, WAITING, as_note
from protocol.history.summaries import STATES
from protocol.history.tasks import NO_END, Found, TaskReader, Wanted
from protocol.limits import CONSULT_ROWS_MAX
from protocol.offline.history import Lookup, Unanswered, shown_turn

_LABEL: Final = "label."
_NAMES: Final = ("state", "kind", "prefix", "since_ms", "until_ms", "before", "limit")
_REASON_CHARS_MAX: Final = 500


class ListedTask(msgspec.Struct, kw_only=True):
    """One task of a list."""

    token: str
    """The input's token, or else its id."""
    state: str
    """``failed``, ``waiting`` for a person, ``running``, ``cancelled``, ``undone`` or ``done``."""
    agent: str
    """That got the input."""
    type: str
    """Of the input."""
    labels: dict[str, str]
    """That came with the input."""
    began_ms: float
    """Of the turn on the input."""
    changed_ms: float
    """When a turn of it last ended or began to wait, within the time that was asked for."""
    at: str
    """The agent whose turn gives it its state; empty: it is done."""
    reason: str
    """The question or the error, cut after 500 characters."""
    cursor: str
    """Its place in the list."""


class TaskList(msgspec.Struct, kw_only=True):
    """A page of tasks."""

    tasks: list[ListedTask]
    """The one that changed last comes first."""
    more: bool
    """Whether there is another page."""
    before: str | None
    """Gives that page."""
    unanswered: list[Unanswered]
    """Empty if nothing is missing. Otherwise tasks may be missing, or have another state by now."""


def wanted_by(query: Mapping[str, str]) -> Wanted:
    """Read the query of ``GET /v1/tasks``. Raises `ConfigError`."""
    # A misspelled filter would give a list that looks right.
    if unknown := [name for name in query if name not in _NAMES and not name.startswith(_LABEL)]:
        raise ConfigError(ascii(unknown[0][:60]), f"there is no such filter; use {', '.join(_NAMES)} or label.NAME")
    state, kind, before = query.get("state", ""), query.get("kind", ""), query.get("before", "")
    if state and state not in STATES:
        raise ConfigError("state", f"{state[:60]!a} is none of {', '.join(STATES)}")
    if not re.fullmatch(r"[\w.-]*", kind):
        raise ConfigError("kind", f"{kind[:60]!a} is no kind; that of the agent claim/4711 is claim")
    if not (place := re.fullmatch(r"([0-9]{1,19})-([0-9]{1,10})", before or f"{NO_END}-0")):
        raise ConfigError("before", f"{before[:60]!a} is no cursor; take it from the page before")
    try:
        labels = label_headers({x.removeprefix(_LABEL): value for x, value in query.items() if x.startswith(_LABEL)})
    except LimitExceeded as error:
        raise ConfigError("label", str(error)) from None

    def number(name: str, default: int) -> int:
        if not re.fullmatch(r"[0-9]{0,18}", text := query.get(name, "")):
            raise ConfigError(name, f"{text[:60]!a} is no whole number")
        return int(text or default)

    since, until = number("since_ms", 0) * 1000, number("until_ms", NO_END // 1000) * 1000 + 999
    if since > until:
        raise ConfigError("since", "it is later than until")
    return Wanted(
        state=state,
        kind=kind,
        prefix=query.get("prefix", ""),
        labels=labels_in(tuple(labels.items())),
        since=since,
        until=until,
        before=(int(place[1]), int(place[2])),
        limit=max(1, min(number("limit", 50), CONSULT_ROWS_MAX)),
    )


def list_tasks(lookup: Lookup, wanted: Wanted) -> TaskList:
    """A page of tasks. It blocks, and raises `StoreError`."""
    present = [as_note(each) for each in lookup.unstored if each.outcome == "open"]
    reader = TaskReader(*lookup.source, [each for each in lookup.unstored if each.outcome != "open"])
    found, more = reader.page(wanted, present)
    rows = [_row(each, reader) for each in found]
    before = rows[-1].cursor if more and rows else None
    return TaskList(tasks=rows, more=before is not None, before=before, unanswered=lookup.missing(reader))


def _row(found: Found, reader: TaskReader) -> ListedTask:
    message, reason = found.first.message, ""
    if found.cause is not None:
        cause = shown_turn(found.cause, reader.line)
        reason = cause.reason
        if cause.decided_by or cause.outcome == DROPPED:
            reason = cause.outcome + (f" by {cause.decided_by}" if cause.decided_by else "")
        for step in cause.steps if found.state == WAITING else ():
            asked = f"step {step.name} is in doubt" if step.question is msgspec.UNSET else step.question
            reason = asked if isinstance(asked, str) else msgspec.json.encode(asked).decode()
    return ListedTask(
        token=found.token,
        state=found.state,
        agent=message.target,
        type=message.type,
        labels=labels_in(message.headers),
        began_ms=found.first.began / 1e6,
        changed_ms=found.place[0] / 1000,
        at="" if found.cause is None else found.cause.message.target,
        reason=reason[:_REASON_CHARS_MAX],
        cursor="{}-{}".format(*found.place),
    )
