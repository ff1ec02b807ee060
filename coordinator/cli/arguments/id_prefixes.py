"""Completes the beginning of a token, or of a dead letter's id."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from coordinator.cli.display.output import field, items, listed
from coordinator.cli.exits import Exit, Failure
from coordinator.cli.sources.stopped import Stopped
from protocol.limits import CONSULT_ROWS_MAX
from protocol.settings import bare

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from coordinator.cli.arguments.settings import Session

_WHOLE: Final = 32
_BEGINNING_MIN: Final = 4
"""With fewer digits, a command that is repeated would soon hit another one."""
_LISTS: Final = {
    "effects": ("step in doubt", "token", "no-effect"),
    "questions": ("open question", "token", "no-question"),
    "dead-letters": ("dead letter", "id", "no-dead-letter"),
}


def whole_tokens(session: Session, route: str, typed: Sequence[str], **query: object) -> list[str]:
    """The tokens that begin as `typed` do, in the list of `route`. For whole ones nobody is asked.

    Raises:
        Failure: One is no token, fits none or several, or a part of the list is missing.
    """
    what, key, code = _LISTS[route]
    tokens = [bare(each).lower() for each in typed]
    for each in tokens:
        if not (each.isascii() and each.isalnum() and _BEGINNING_MIN <= len(each) <= 2 * _WHOLE):
            hint = f"`cleancut {route} list` shows them; give at least the first {_BEGINNING_MIN} digits"
            raise Failure(Exit.USAGE, f"{each[:80]!a} is no {key}", hint)
    fitting: dict[str, set[str]] = {each: set() for each in tokens if len(each) < _WHOLE}
    for page in pages_of(session, route, query) if fitting else ():
        if silent := awaited_participants(page):
            problem = f"{listed(silent)} did not answer, so it is not known whether the beginning fits only one {what}"
            raise Failure(Exit.FAILED, problem, f"give the whole {key}", code="unanswered")
        for beginning, found in fitting.items():
            found.update(row[key] for row in items(page, route.replace("-", "_")) if row[key].startswith(beginning))
    for beginning, found in fitting.items():
        if not found:
            raise Failure(
                Exit.NOT_FOUND, f"no {what} begins with {beginning}", f"see `cleancut {route} list`", code=code
            )
        if len(found) > 1:
            raise Failure(Exit.USAGE, f"{beginning} fits {listed(sorted(found))}", "give more digits", code="ambiguous")
    return [min(fitting[each]) if each in fitting else each for each in tokens]


def awaited_participants(page: Any) -> list[str]:  # noqa: ANN401 - JSON
    """The participants whose rows are missing from a page, except those whose kinds a deploy has removed."""
    return [field(row, "participant") for row in items(page, "unanswered") if not field(row, "withdrawn")]


def row_of(session: Session, route: str, token: str, **query: object) -> Any:  # noqa: ANN401 - JSON
    """The row with this whole token in the list of `route`; None: it has none."""
    rows = (row for page in pages_of(session, route, query) for row in items(page, route.replace("-", "_")))
    return next((row for row in rows if row[_LISTS[route][1]] == token), None)


def pages_of(session: Session, route: str, query: dict[str, object]) -> Iterator[Any]:
    """All pages of the list at `route`."""
    before = None
    while True:
        if route == "dead-letters" and session.stopped_local is not None:
            stopped = Stopped(session, session.stopped_local)
            page = stopped.dead_letters(
                agent=str(query.get("agent") or ""), before=before or "", limit=CONSULT_ROWS_MAX
            )
        else:
            page = session.client.get(route, query={**query, "limit": CONSULT_ROWS_MAX, "before": before})
        yield page
        if not (before := field(page, "before")):
            return
