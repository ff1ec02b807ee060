"""Reads the ``seen`` of a decision, and refuses the decision if its preview has changed (`protocol.previews`)."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Final

import msgspec

from coordinator.runtime.http.command_log import WHAT_KEY
from coordinator.runtime.http.errors import ApiError
from protocol.limits import MIB
from protocol.previews import CHANGED, Consequence, Difference, differences

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from aiohttp import web


DECISION_BYTES_MAX: Final = 48 * MIB
"""Room for the preview of the largest bulk action. No other decision is larger."""


def read_seen(request: web.Request, body: Mapping[str, object]) -> list[Consequence] | None:
    """Return the preview that a decision applies to, or None if it applies to whatever is there.

    The audit log gets the body without it, since it may quote customers' messages, and no erasure reaches that log.
    """
    request[WHAT_KEY] = json.dumps({name: value for name, value in body.items() if name != "seen"}, default=str)
    if "seen" not in body:
        return None
    try:
        seen = msgspec.convert(body["seen"], list[Consequence])
        msgspec.json.encode(seen)  # JSON allows lone surrogates, and control messages do not
    except (msgspec.ValidationError, UnicodeError) as error:
        raise ApiError(400, "bad-value", f"seen is not a preview: {error}", "pass `preview` as you got it") from None
    return seen


def require_unchanged(seen: Iterable[Consequence], now: Iterable[Consequence], hint: str = "") -> None:
    """Raise `ApiError` if the decision would do something that its preview has not shown."""
    if found := differences(seen, now):
        raise changed(found, hint)


def changed(found: Sequence[Difference], hint: str = "") -> ApiError:
    """Build the refusal. A client that applies its ``differences`` to ``seen`` has the current preview."""
    # The audit log keeps the message, so it quotes no text of a consequence.
    first = f"{found[0].now.kind} {found[0].now.subject}".strip()
    more = f", and {len(found) - 1:,} more" if len(found) > 1 else ""
    return ApiError(
        409,
        CHANGED,
        f"the preview has changed for: {first}{more}",
        hint or "look at the difference, and confirm again",
        details={"differences": msgspec.to_builtins(found)},
    )
