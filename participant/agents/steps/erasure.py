"""Removes the content of an effect ledger entry, for ``cleancut agent erase``. No I/O.

The entry itself must stay. Without it, a restore of an older epoch or a reused ``key=`` would run the step again. So
its id, name, digests and times are kept, and its arguments, result and error text are removed. Applications build keys
from such things as e-mail addresses, so its input's idempotency key is removed too, and its ``key=`` is hashed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from participant.agents.replay.history import Page, decode_page, encode
from participant.agents.steps.table import COPYING
from participant.effects.entries import Kind, State, erased_key, took_effect

if TYPE_CHECKING:
    from participant.effects.entries import Entry

_PLACEHOLDER: Final = "(erased)"
_NONE: Final = encode(None)


def erased(entry: Entry) -> Entry:
    """Return the entry without its content. The result equals an entry that is already erased."""
    entry = replace(entry, origin="", key=erased_key(entry.key))
    if entry.kind is Kind.REPLAY_HISTORY:
        page = decode_page(entry.result)
        return replace(entry, result=encode(Page(page.number, page.failures, page.past, 0, [], [], [])))
    payload = encode(_PLACEHOLDER) if entry.kind is Kind.QUESTION and entry.payload else b""
    blank = replace(entry, shown=_PLACEHOLDER, payload=payload, result=b"", reason="")
    if entry.state is State.DONE and entry.result == _NONE:
        return replace(blank, result=_NONE)  # reveals nothing, so a replay can still succeed
    is_copy = entry.state is State.CLAIMED and entry.claim_id == COPYING
    if took_effect(entry) or is_copy:
        return replace(blank, state=State.RESULT_LOST, reason="it was done, and its result was erased")
    if entry.state is State.WITHDRAWN:
        return replace(blank, reason=entry.reason)
    # A claim with a reason needs an operator's decision, so a reason must neither appear nor disappear.
    return replace(blank, reason=entry.reason and "the reason was erased")
