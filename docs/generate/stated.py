"""Declares the types of the HTTP API's JSON keys that the OpenAPI generator cannot infer.

Most of these values arrive as JSON from another process. `STATED` is keyed by a schema name or a route prefix, and
``object`` means any JSON value. A test finds keys without a type, the generator rejects unneeded entries, and
schemathesis checks all types against real responses.
"""

from types import GenericAlias
from typing import Any, Final, Literal, NotRequired, TypedDict

from protocol.control.quantities import AMOUNTS
from protocol.offline.reader import shown_message
from protocol.previews import Consequence
from protocol.tokens import Grant


class Silent(TypedDict):
    """A participant that has not answered."""

    participant: str
    why: str


class Wait(TypedDict):
    """What a turn waits for."""

    what: Literal["question", "call", "step", "sleep"]
    count: int
    which: list[str]


class Stuck(TypedDict):
    """A sealed epoch that cannot commit."""

    epoch: int
    why: str


class Phase(TypedDict):
    """How long a part of an epoch took."""

    participant: str
    phase: str
    took_ms: float
    ms: float
    channel: NotRequired[str]


class Seat(TypedDict):
    """A coordinator."""

    id: str
    address: str
    up: bool | None
    leader: bool
    applied: int | None
    disk_full: NotRequired[str]
    raft: NotRequired[str]
    role: NotRequired[str]


class Event(TypedDict):
    """One event of a stream."""

    id: NotRequired[str]
    event: str
    data: object
    warning: NotRequired[str]


class Parked(TypedDict):
    """An agent that waits for a decision."""

    participant: str
    agent: str
    step: str
    token: str
    cause: str


class RunningTurn(TypedDict):
    """The message that an agent handles."""

    message: str
    type: str
    source: str
    token: str | None
    task: str | None
    attempt: int


_HOST: Final = (str, "the participant that has listed it")
_PREVIEW: Final = (list[Consequence], "pass it as seen with a decision about this")
SOMETIMES: Final[dict[str, dict[str, tuple[Any, str]]]] = {
    "AgentInAnEpoch/timers": {"in_ms": (int, "the same in milliseconds")},
    "Agents": {
        "turn": (RunningTurn, "the message of its open turn"),
        "held": (bool, "true if it waits for other code"),
    },
    "BlockedTurn": {"host": _HOST, "cursor": (str, "its position in the list"), "preview": _PREVIEW},
    "DeadLetter": {
        "host": _HOST,
        "cursor": (str, "its position in the list"),
        "cancelled": (bool, "whether a retry would only clean up"),
        "preview": _PREVIEW,
    },
    "Effect": {
        "host": _HOST,
        "result": (object, "if it is done"),
        "dead_letter": (str, "with in_doubt: the id of the dead letter that its turn has become"),
    },
    "FinishedStep": {
        "target": (str, "the agent that was called"),
        "reason": (str, "why it has failed"),
        "result": (object, "what it has returned"),
    },
    "OpenQuestion": {"left_ms": (int | None, "the same in milliseconds")},
    "Participant": {
        "waiting": (list[dict[str, str]], "agents that wait for a decision, if the leader answers"),
        "waiting_count": (int, "how many wait"),
        "questions": (int, "how many are open"),
    },
    "Question": {"host": _HOST, "answer": (object, "if it is answered")},
    "ShownChange": {
        "agent": (str, "its id"),
        "kind": (str, "what of it has changed"),
        "path": (list[object], "the field, and the keys inside it"),
        "before": (object, "unless it was added"),
        "after": (object, "unless it was removed"),
        "workspace": (object, "the files that differ"),
    },
}
"""Schema, or ``SCHEMA/LIST`` for the items of a list -> keys that are added outside its dict literal.

A generated Go client refuses a key that the document lacks.
"""
NEWER_KEYS: Final = {
    "FoundPage": {"unhandled", "samples", "hints", "workflow", "count", "unreadable_count", "cutoff"},
    "Reply": {"warning"},
}
"""A coordinator of the last release does not send these, so a client must not require them."""

_SEEN: Final = {"seen": list[Consequence]}
STATED: Final[dict[str, dict[str, Any]]] = {
    "/v1/agents": {"more": bool, "after": str | None, "unanswered": list[Silent], "workflow_kinds": list[str], **_SEEN},
    "/v1/agents/find": {"where": dict[str, object], "fields": list[str], "declared": dict[str, object]},
    "/v1/agents/shares": {"wanted": dict[str, object]},
    "/v1/agents/{agent}/messages": {"body": object, "headers": dict[str, str], "labels": dict[str, str]},
    "/v1/agents/{agent}/state": {"participant": str},
    "/v1/coordinators": {
        **dict.fromkeys(("id", "address", "raft", "role"), str),
        "up": bool | None,
        "leader": bool,
        "applied": int | None,
    },
    "/v1/blocked-turns": {"turns": dict[str, str], **_SEEN},
    "/v1/dead-letters": {"ids": list[str], "standing": dict[str, list[str]], **_SEEN},
    "/v1/tasks": _SEEN,
    "/v1/effects": {"participant": str},
    "/v1/tasks/cancel": {"labels": dict[str, str], "tokens": list[str]},
    "/v1/tasks/retry": {"labels": dict[str, str], "tokens": list[str]},
    "/v1/timers": {"more": bool, "unanswered": list[Silent]},
    "/v1/epochs/{epoch}": {
        "epoch": int,
        "count": int,
        "outcome": str,
        "counts": dict[str, int],
        "problems": list[str],
        "leave_out": list[str],
        **_SEEN,
        "ok": bool,
        "map": dict[str, str],
        "moves": dict[str, str],
    },
    "/v1/gaps": {"gap": str},
    "/v1/keys": {"kinds": list[str], "grant": Grant},
    "/v1/participants": {"participant": str},
    "/v1/questions": {"participant": str, "enums": list[str]},
    "/v1/rules": {"rule": str, "through": int},
    "/v1/savepoints": {"epoch": int},
    "/v1/status": {"work": dict[str, int] | None},
    "/v1/store/damage": {"objects": list[str], "checking": list[str]},
    "/v1/store/gc": {"give_up": list[int]},
    "/v1/whoami": {"role": str},
    "AgentChange": {"state": list[object], "files": dict[str, object]},
    "AgentInAListOfAnEpoch": {
        **dict.fromkeys(("agent", "participant"), str),
        **dict.fromkeys(("running", "dead"), bool),
        **dict.fromkeys(("state_version", "mailbox_count", "timers_count", "dead_letters_count"), int),
    },
    "AgentNow": {"state_version": int, "in_ms": int},
    "Agents": {
        **dict.fromkeys(("agent", "step", "token", "cause"), str),
        "waits_for": list[Wait] | None,
        "dead_letters": int,
    },
    "Alerts": {"totals": dict[str, int]},
    "Cancel": {"preview": list[Consequence]},
    "Channel": {"messages": GenericAlias(list, shown_message)},
    "SharesPage": {"details": str},
    "EncodedField": {"segments": list[str], "removed": str},
    "EpochsInNumbers": {"stuck": list[Stuck]},
    "HeldOutput": {"payload": object},
    "MatchingAgent": {"fields": dict[str, object]},
    "Message": {"body": object},
    "MessageForm": {"schema": object},
    "NeedsPeople": {"steps_in_doubt": int, "questions": int},
    "Page": {"before": str | None},
    "ParticipantCounts": {"participants_down": list[str], "participants_lost": list[str]},
    "Reasons": {"phases": list[Phase]},
    "Reply": {"reply": object, "last_error": str | None, "warning": str | None},
    "RetentionStatus": {"oldest": int | None},
    "RetryOrDrop": {"count": int, "unknown": list[str]},
    "Quantity": {"hosts": list[str]},
    "EpochTotal": dict.fromkeys(AMOUNTS, str | None),
    "Rule": {"state": str, "epoch": int | None, "says": str, "hosts": list[str]},
    "Shards": {"masks": list[list[str]]},
    "Status": {"struggling": bool, "coordinators": list[Seat]},
    "StreamPage": {"events": list[Event] | None},
    "Takeover": {"participants": dict[str, int]},
    "Topology": {"channels": list[list[str]]},
    "Waiting": {"agents": list[Parked]},
}
