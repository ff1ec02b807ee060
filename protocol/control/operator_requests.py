"""What operators ask of participants: to list their effects, questions and turns, and to decide about one. And pages of long answers.

A request is one of `ConsultRequest`, carried by `protocol.control.messages.Consult` to one participant. Its answer is a JSON document
of bounded size, as the API hands it on. Rows of effects and questions come newest first; the place of a row among all rows of
all participants is its *cursor*, so pages of several participants can be put together without losing one.
"""

# No postponed annotations here: msgspec would compile each of them at every start.

import json
from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple, TypeAlias

import msgspec

from protocol.limits import CONSULT_BYTES_MAX, CONSULT_ROW_BYTES_MAX, CONSULT_ROWS_MAX

HAPPENED: Final = "happened"
DID_NOT_HAPPEN: Final = "did-not-happen"
TAKE_RECORDED: Final = "take-recorded"

UNDER_WAY: Final = "under-way"
"""A step that is being done now."""
IN_DOUBT: Final = "in-doubt"
"""A step that was begun. Nobody knows whether it was done."""
DIVERGED: Final = "diverged"
"""A step that was done. Its turn runs again, and now wants something else at the same place."""
CLAIMED: Final = "claimed"
"""A step that another participant has begun. The one that answers cannot tell more."""
RETRYING: Final = "retrying"
"""An interrupted step that its turn will repeat or resolve without a person."""
OPEN: Final = "open"
"""A question that nobody has answered."""
_SAYS_MORE: Final = {UNDER_WAY: 5, DIVERGED: 4, IN_DOUBT: 3, OPEN: 3, RETRYING: 2, CLAIMED: 1}


class ListEffects(msgspec.Struct, frozen=True, kw_only=True, tag="list-effects"):
    """Steps of the effect ledger, newest first."""

    in_doubt: bool = False
    """Only what waits for somebody's decision."""
    agent: str = ""
    """"": of all agents."""
    token: str = ""
    """Only this one, whatever it is; "": all."""
    before: str = ""
    """Cursor: only older ones."""
    limit: int = 100


class SettleEffect(msgspec.Struct, frozen=True, kw_only=True, tag="settle-effect"):
    """What became of a step."""

    token: str
    how: str
    """`HAPPENED`, `DID_NOT_HAPPEN` or `TAKE_RECORDED`."""
    result: bytes = b"null"
    """JSON, with `HAPPENED`."""
    by: str = ""
    """As in `AnswerQuestion`."""


class ListQuestions(msgspec.Struct, frozen=True, kw_only=True, tag="list-questions"):
    """Open questions, newest first."""

    agent: str = ""
    token: str = ""
    """Only this one, open or not; "": all."""
    before: str = ""
    limit: int = 100


class AnswerQuestion(msgspec.Struct, frozen=True, kw_only=True, tag="answer-question"):
    """Somebody's answer."""

    token: str
    answer: bytes
    """JSON."""
    by: str = ""
    """The name of the caller's token, or else its role."""


class ReadHistory(msgspec.Struct, frozen=True, kw_only=True, tag="read-history"):
    """The newest turns of an agent in its participant's turn log, oldest of them first."""

    agent: str
    before: int = 0
    """Number of a record: only older ones; 0: up to the newest."""
    limit: int = 50


class ReadRecords(msgspec.Struct, frozen=True, kw_only=True, tag="read-records"):
    """Records of the history that the store lacks: an agent's newest, or an origin's oldest. With neither, only their edges."""

    agent: str = ""
    origin: str = ""
    before: int = 0
    """As in `ReadHistory`."""
    limit: int = 2_000
    tasks: bool = False
    """In their place: all of them, and the messages that are not handled yet."""


class ListLetters(msgspec.Struct, frozen=True, kw_only=True, tag="list-letters"):
    """Dead letters, newest first."""

    agent: str = ""
    before: str = ""
    limit: int = 100


class DecideLetters(msgspec.Struct, frozen=True, kw_only=True, tag="decide-letters"):
    """Retry or drop dead letters."""

    retry: bool
    ids: tuple[str, ...] | None
    """None: all."""
    agent: str = ""
    by: str = ""
    """As in `AnswerQuestion`."""


class ResumeAgent(msgspec.Struct, frozen=True, kw_only=True, tag="resume-agent"):
    """Start a stopped agent again."""

    agent: str
    by: str = ""
    """As in `AnswerQuestion`."""


class ForgetAgent(msgspec.Struct, frozen=True, kw_only=True, tag="forget-agent"):
    """Delete an agent on demand. Only for participants with shards."""

    agent: str


class SaveOutsideEdits(msgspec.Struct, frozen=True, kw_only=True, tag="save-outside-edits"):
    """Save what others have changed in workspaces, because an epoch is about to be triggered."""


AGENTS_LISTED: Final = 100
"""In one page, unless another number is asked for."""


class ListAgents(msgspec.Struct, frozen=True, kw_only=True, tag="list-agents"):
    """Agents on demand, in the order of their ids."""

    kind: str = ""
    asleep: bool | None = None
    after: str = ""
    limit: int = AGENTS_LISTED
    declared: bool = False
    """In their place: the declared agents that are in a turn."""
    busy: bool = False
    """In their place: all agents that are in a turn, declared or not."""
    search: str = ""
    """A part of the id, in lower case."""
    only: str = ""
    """The whole id."""
    timers: bool = False
    """In their place: the timers of all agents, the next one first."""

    def wants(self, agent: str, *, asleep: bool) -> bool:
        """Whether an agent belongs into this page or a later one."""
        return (
            agent > self.after
            and (self.asleep is None or self.asleep == asleep)
            and (not self.kind or agent.startswith(f"{self.kind}/"))
            and (not self.search or self.search in agent.lower())
            and self.only in {"", agent}
        )


class ReadAgent(msgspec.Struct, frozen=True, kw_only=True, tag="read-agent"):
    """One page of an agent as it is now. The rest is as in `protocol.offline.state_pages.Page`."""

    agent: str
    field: str | None = None
    key: str | None = None
    offset: int = 0
    limit: int = 100


class ReadReply(msgspec.Struct, frozen=True, kw_only=True, tag="read-reply"):
    """How a call from outside stands."""

    agent: str = ""
    message: bytes = b""
    wait_ms: int = 0
    raw: bool = False
    """The reply is wanted with its type, not as JSON."""
    called: str = ""
    """The call's token, if the caller has told it; for people."""
    token: str = ""
    """In place of all that: which agent has the call with this token?"""
    once: bool = False
    """The call has no token, so its reply need not be kept when it has arrived."""


class Listener(msgspec.Struct, frozen=True, array_like=True):
    """Somebody who wants the next events of the stream of a call from outside."""

    agent: str
    message: bytes
    after: str
    """Id of its last event."""
    raw: bool
    """Items are wanted with their types, not as JSON."""
    waits: bool
    """False: it wants an answer now, also an empty one."""


class ReadStreams(msgspec.Struct, frozen=True, kw_only=True, tag="read-streams"):
    """News of streams. The answer is a JSON array of pairs: the index of a listener, and its events."""

    listeners: tuple[Listener, ...]
    wait_ms: int


FailureRequest: TypeAlias = ListLetters | DecideLetters | ResumeAgent | ForgetAgent
ConsultRequest: TypeAlias = (
    ListEffects
    | SettleEffect
    | ListQuestions
    | AnswerQuestion
    | ReadHistory
    | ReadRecords
    | ListAgents
    | ReadAgent
    | SaveOutsideEdits
    | FailureRequest
)


# --- pages ------------------------------------------------------------------------------------------------------------


class Cursor(NamedTuple):
    """The place of a row among all rows. Later ones compare greater."""

    at: int
    """Wall clock, nanoseconds."""
    token: str

    def __str__(self) -> str:
        return f"{self.at}-{self.token}"


def cursor_of(text: object) -> Cursor | None:
    """A cursor from its text; None: it is none."""
    at, dash, token = text.partition("-") if isinstance(text, str) else ("", "", "")
    if not dash or not (at.isascii() and at.isdigit() and len(at) <= 19) or not (0 < len(token) <= 64):
        return None
    return Cursor(int(at), token) if token.isascii() and token.isalnum() else None


class Page(NamedTuple):
    """Some rows, in order, and whether more follow."""

    rows: list[dict[str, Any]]
    more: bool


def page_of(rows: Iterable[dict[str, Any]], limit: int) -> Page:
    """As many rows as fit into one answer, in their order, and at least one.

    A row that is far too long by itself loses its longest parts.
    """
    kept: list[dict[str, Any]] = []
    size = 0
    most = max(1, min(limit, CONSULT_ROWS_MAX))
    for row in rows:
        bounded, length = _bounded(row)
        if kept and (len(kept) >= most or size + length > CONSULT_BYTES_MAX - 4096):
            return Page(kept, more=True)
        kept.append(bounded)
        size += length
    return Page(kept, more=False)


def _bounded(row: dict[str, Any]) -> tuple[dict[str, Any], int]:
    length = _length(row)
    if length <= CONSULT_ROW_BYTES_MAX:
        return row, length
    cut = dict(row)
    for key in sorted(cut, key=lambda name: _length(cut[name]), reverse=True):
        if length <= CONSULT_ROW_BYTES_MAX:
            break
        was = _length(cut[key])
        cut[key] = {"left_out_bytes": was}
        length += _length(cut[key]) - was
    return cut, length


def _length(value: object) -> int:
    return len(json.dumps(value, separators=(",", ":")))


def merged(pages: Sequence[Page], limit: int) -> Page:
    """The pages of several participants as one, newest first, each token once.

    If a page has more rows to come, its participant may have rows that are older than its last one. So nothing older than that is
    shown, and the next page begins there. Of several rows with the same token, the one that says most counts.
    """
    floor: Cursor | None = None
    found: dict[str, dict[str, Any]] = {}
    for page in pages:
        last: Cursor | None = None
        for row in page.rows:
            cursor = cursor_of(row.get("cursor"))
            if cursor is None:
                continue
            last = cursor
            known = found.get(cursor.token)
            if known is None or _rank(row) > _rank(known):
                found[cursor.token] = row
        if page.more and last is not None and (floor is None or last > floor):
            floor = last
    placed = [(cursor, row) for row in found.values() if (cursor := cursor_of(row["cursor"])) is not None]
    kept = sorted(
        (each for each in placed if floor is None or each[0] >= floor), key=lambda each: each[0], reverse=True
    )
    rows = [row for _, row in kept]
    most = max(1, min(limit, CONSULT_ROWS_MAX))
    more = any(page.more for page in pages) or len(rows) > most or len(kept) < len(placed)
    return Page(rows[:most], more=more)


def agents_page(pages: Sequence[Page], limit: int) -> dict[str, Any]:
    """Pages of agents as one, in the form of the API. It ends where the first of them does that has more."""
    last = min((page.rows[-1]["agent"] for page in pages if page.more), default=None)
    found = (row for page in pages for row in page.rows if last is None or row["agent"] <= last)
    rows = sorted(found, key=lambda row: (row["agent"], row["participant"]))
    more = last is not None or len(rows) > limit
    return {"agents": rows[:limit], "more": more, "after": rows[:limit][-1]["agent"] if more else None}


def _rank(row: dict[str, Any]) -> tuple[int, bool, int]:
    ended = row.get("ended_at_ms")
    return (
        _SAYS_MORE.get(str(row.get("standing")), 0),
        bool(row.get("waits") or row.get("resumes")),
        ended if isinstance(ended, int) else 0,
    )
