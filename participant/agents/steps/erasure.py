"""Removes the content of an effect ledger entry, for ``cleancut agent erase``. No I/O.

The entry itself must stay. Without it, a restore of an older epoch or a reused ``key=`` would run the step again. So
its id, name, digests and times are kept, and its arguments, result and error text are removed. Applications build keys
from such things as e-mail addresses, so its input's idempotency key is removed too, and its ``key=`` is hashed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from participant.agents.failures.failed_steps import DONE_BUT, RESULT_ERASED
from participant.agents.replay.history import Page, decode_page, encode
from participant.agents.steps.table import COPYING
from participant.effects.entries import WITHDRAWN, Kind, State, erased_key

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
    blank = replace(entry, shown=_PLACEHOLDER, payload=entry.payload and encode(_PLACEHOLDER), result=b"", reason="")
    if entry.state is State.DONE and entry.result == _NONE:
        return replace(blank, result=_NONE)  # reveals nothing, so a replay can still succeed
    is_copy = entry.state is State.CLAIMED and entry.claim_id == COPYING
    if entry.state is State.DONE or is_copy or entry.reason.startswith(DONE_BUT):
        # Unlike other failed steps, one with this prefix does not run again when its dead letter is retried.
        return replace(blank, state=State.FAILED, reason=RESULT_ERASED)
    if entry.kind is Kind.QUESTION and entry.reason.startswith(WITHDRAWN):
        return replace(blank, reason=WITHDRAWN)
    # A claim with a reason needs an operator's decision, so a reason must neither appear nor disappear.
    return replace(blank, reason=entry.reason and "the reason was erased")
