"""One request and its answer as a step, whichever client makes it.

Rules:
    * The step's name has the request's shape, and its argument is the digest without the current time. So a turn that runs
      again first looks for the same request, and then for the next one of its shape. Another shape is never a candidate.
    * An id that has changed may be a random one, or that of another order. So such an answer counts only if its request
      is the only one of its shape, in all runs, and goes on from the same tool call or else comes from the same lane.
      Otherwise the model is asked again. The log says which of the two has happened.
    * Only a whole answer is kept, since a later run must be able to get past a failure. The client gets that without keys.
    * A stream reaches the client as it comes, but its last event only when the answer is recorded.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple, TypeAlias, cast

import msgspec

from cleancut.adapters.keys import hide_keys, without_keys
from cleancut.adapters.models import shown_request
from cleancut.adapters.recording import answers, shown
from cleancut.adapters.recording.requests import Request, only_today_differs
from participant import Context, report_usage
from participant.agents.persistence.history import show_results
from participant.agents.replay.lanes import LANE
from participant.state.fields import TURN_CONTEXT
from participant.state.warn_once import warn_once

_NAME: Final = "model request "
_LANE: Final = "model requests"
_HEADERS: Final = re.compile(r"^content-type$|^date$|^location$|request-id|retry|ratelimit", re.IGNORECASE)
_OVERLAP: Final = 32
"""Bytes. The mark of the last event may lie in two chunks."""


class Head(NamedTuple):
    """The beginning of an answer."""

    status: int
    headers: dict[str, str]


Item: TypeAlias = Head | bytes | BaseException | None
"""A client gets the head, the chunks and None. An error may come in place of any of them."""


class Answer(msgspec.Struct, frozen=True):
    """The result of the step."""

    exact: str
    timeless: str
    dates: list[str]
    origin: str
    """The tool call from which the request goes on, or else its lane."""
    status: int
    headers: dict[str, str]
    body: bytes


show_results(_NAME, shown.answer)


class Exchange:
    """Make it in the task or thread of the request.

    Args:
        ctx: Of the turn.
        request: What is asked.
        keys: The secrets of the request.
        put: Hands the client its next item.
    """

    def __init__(self, ctx: Context, request: Request, keys: set[str], put: Callable[[Item], object]) -> None:
        self._ctx, self._request, self._keys, self._put = ctx, request, keys, put
        self._turn = cast("Any", TURN_CONTEXT.get())
        self._name, self._from = _NAME + request.shape, request.call or self._turn.current_lane().name
        with ctx.lane(_LANE):
            self._lane = cast("Any", LANE.get())
        self._lane.count(self._name)
        self._steps = 0
        self._head: Head | None = None
        self._body = bytearray()
        self._sent = -1
        """Bytes of the body that the client has; -1: not even the head."""
        self._live = False
        self._error: Exception | None = None
        self.given_up = False
        """Nobody waits for the step any more. A thread cannot be cancelled, so it stops at its next chunk."""

    @contextmanager
    def step(self, function: object) -> Iterator[dict[str, Any]]:
        """The settings of the step. Its lane is one with a name, since frameworks start their tasks in any order."""
        self._steps += 1
        vars(function)["__cleancut_shown__"] = shown_request(without_keys(self._request.asked, self._keys))
        vars(function)["__cleancut_no_files__"] = True
        with self._ctx.lane(_LANE):
            yield {"name": self._name, "repeatable": True, "digest": self._request.timeless}

    # --- from the real request ------------------------------------------------------------------------------------------

    @contextmanager
    def asking(self) -> Iterator[None]:
        """Goes around the real request."""
        left = {name for _, name, _, _ in list(self._turn.run.matcher.left) if name.startswith(_NAME)}
        if left and self._name not in left:
            self._warn("is like none that the turn had made before, as after a change of the prompt")
        try:
            yield
        except Exception as error:  # noqa: BLE001 - the client gets it
            hide_keys(error, self._keys)
            self._error = error

    def begin(self, status: int, headers: Mapping[str, str]) -> None:
        """The head has come."""
        kept = {name.lower(): value for name, value in headers.items() if _HEADERS.search(name)}
        if "location" in kept:
            kept["location"] = without_keys(kept["location"], self._keys)
        self._head = Head(status, kept)
        self._live = status == 200 and bool(answers.STREAMS.search(self._head.headers.get("content-type", "")))
        if self._live:
            self._send(self._head, b"")

    def add(self, chunk: bytes) -> None:
        """A part of the body has come."""
        if self.given_up:
            raise ConnectionAbortedError
        self._body += chunk
        self._live = self._live and not answers.NEAR_END.search(self._body, max(0, self._sent - _OVERLAP))
        if self._live and self._head is not None:
            self._send(self._head, self._body)

    def result(self) -> Answer | None:
        """What the step records; None: a failure."""
        if self._head is None:
            return None
        body = bytes(self._body)
        reading = answers.read(self._head.headers.get("content-type", ""), body)
        report_usage(input_tokens=reading.input_tokens, output_tokens=reading.output_tokens, model=self._request.model)
        if self._error is None and self._head.status < 300:
            if reading.whole:
                exact, timeless, _, dates, *_ = self._request
                return Answer(exact, timeless, dates, self._from, *self._head, body)
            warn_once(
                "a model has answered with the status 200, but with an error or only a part of its answer. That is not "
                "recorded, so a turn that runs again asks anew"
            )
        rest = slice(max(0, self._sent), None)
        self._body[rest] = without_keys(body[rest].decode("latin-1"), self._keys).encode("latin-1")
        return None

    # --- from the step --------------------------------------------------------------------------------------------------

    def ends_with(self, answer: Answer | None) -> bool:
        """Give the client the rest. Returns False if the step's result is not for this request: take a step then."""
        if self._error is not None:
            raise self._error
        if self._head is not None:
            self._send(self._head, self._body)
        elif answer is not None and self._is_mine(answer):
            self._send(Head(answer.status, answer.headers), answer.body)
        else:
            return False
        self._put(None)
        return True

    def _is_mine(self, answer: Answer) -> bool:
        # Earlier versions have recorded some failures as answers.
        if not answers.read(answer.headers.get("content-type", ""), answer.body).whole:
            return False
        if answer.exact == self._request.exact or answer.timeless == self._request.timeless:
            return True
        earlier = self._turn.run.matcher.earlier.values()
        alike = sum(made.position[1] == self._name and made.traits.lane == self._lane.name for made in earlier)
        if not only_today_differs(answer.dates, self._request.dates, datetime.now(UTC).date()):
            self._warn("has another date than the one that the turn had made before")
        # The steps that this request has passed over were its own failures.
        elif alike > self._steps or self._lane.count(self._name) > 1 or answer.origin != self._from:
            self._warn(
                "has other ids than before, and the turn has more requests like it or has made it in another task. So "
                "Cleancut cannot tell which recorded answer is its own; `with ctx.lane(name):` around each tells them apart"
            )
        else:
            self._warn(
                "differs from the one at its place only in ids or times, which are taken for random ones",
                "It gets the recorded answer. If such an id says what is asked, name the lane after it: `with ctx.lane(id):`",
            )
            return True
        return False

    def _warn(self, why: str, then: str = "The model is asked anew") -> None:
        kind = self._ctx.self_id.partition("/")[0]
        warn_once(f"a turn of an agent {kind} runs again, and a request to a model {why}. {then}")

    def _send(self, head: Head, body: bytes | bytearray) -> None:
        if self._sent < 0:
            self._put(head)
            self._sent = 0
        if len(body) > self._sent:
            self._put(bytes(body[self._sent :]))
            self._sent = len(body)
