"""Keeps a retried dead letter from resuming at another message's position. No I/O.

After ``ctx.commit()`` a handler resumes from the state, so no other message may run until it has ended. A dead letter
is the exception: its agent continues, and a later message may overwrite the position of its loop. A retry would then
repeat payments, or skip them.

Such a dead letter therefore keeps a digest of each field, and its retry is refused if one differs. A
running total looks just like a position, so the operator decides: a further retry continues.

In a ``keyed`` field, each job can keep a position of its own. So only the entries that the message has written or
popped are compared, and each commit notes their keys. The whole field is compared if they are too many, or if the
program clears it. The absence of a key is a position too, so the first keys that it has not found are noted as well.

A field that was renamed or removed counts as changed, since nothing shows where a migration has put its value.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from blake3 import blake3
from msgspec import MsgspecError
from msgspec.structs import replace

from participant.agents.persistence.logged_state import encoded_pieces
from participant.agents.replay import before_commit
from participant.agents.replay.before_commit import BEFORE_COMMIT, WatchedField
from participant.state.encoding.schema import ENCODER
from participant.state.keyed_state import KeyedState
from protocol import checks
from protocol.calls import UNDO_FIELD, UNDO_PREFIX

if TYPE_CHECKING:
    from collections.abc import Iterable

    from participant.agents.hosting.host import AgentHost
    from protocol.envelope import Envelope
    from protocol.epochs.journal import FinishedStep

_KEY_BYTES_MAX: Final = 2_048
"""Bounds the noted keys of one field, since each commit logs them again."""
_DIGEST_BYTES: Final = 8
_UNREADABLE: Final = b"unreadable"


def with_written_keys(host: AgentHost, message: Envelope, entry: FinishedStep | None) -> FinishedStep | None:
    """Add the open turn's keys to the entry that its commit passes on. Return `entry` itself if none is new."""
    missed = host.state.missed
    cells = [
        cell
        for name, cell in host.state.cells.items()
        if isinstance(cell, KeyedState)
        and (cell.writes or cell.popped_absent or cell.was_cleared or name in dict(missed))
        and name != UNDO_FIELD
    ]
    if not cells or is_managed(host, message):
        return entry
    before = before_commit.from_entry(entry)
    watched = dict(before.watched)
    for cell in cells:
        absent = [key for name, key in missed if name == cell.name]
        watched[cell.name] = _with_keys_of(cell, watched.get(cell.name, WatchedField(keys=())), absent)
    if watched == before.watched:
        return entry
    return before_commit.to_entry(replace(before, watched=watched), message.turn_id, entry)


def with_field_digests(host: AgentHost, message: Envelope, steps: tuple[FinishedStep, ...]) -> tuple[FinishedStep, ...]:
    """Return the journal that a message keeps as a dead letter."""
    if not message.commits or is_managed(host, message):
        return steps
    journal = {step.position: step for step in steps}
    before = before_commit.from_entry(journal.get(BEFORE_COMMIT))
    if before.set_aside_after == message.commits:
        return steps  # it has failed here before, and the state may no longer be its own
    watched = {}
    for name, cell in host.state.cells.items():
        if name in before.watched or not isinstance(cell, KeyedState):
            keys = before.watched.get(name, WatchedField()).keys
            watched[name] = WatchedField(keys, _digest(cell, keys))
    before = replace(before, set_aside_after=message.commits, watched=watched)
    journal[BEFORE_COMMIT] = before_commit.to_entry(before, message.turn_id, journal.get(BEFORE_COMMIT))
    return tuple(journal.values())


def refuse_once(host: AgentHost, message: Envelope) -> str:
    """Return why a message that has committed must not resume, or "". A refusal lets the next retry pass."""
    entry = before_commit.entry_of(host, message.turn_id)
    before = before_commit.from_entry(entry)
    if before.set_aside_after != message.commits:
        return ""
    changed = [
        name
        for name, field in before.watched.items()
        if field.digest and field.digest != _digest(host.state.cells.get(name), field.keys)
    ]
    if not changed:
        return ""
    without_digests = {name: WatchedField(field.keys) for name, field in before.watched.items()}
    accepted = before_commit.to_entry(replace(before, watched=without_digests), message.turn_id, entry)
    before_commit.pass_on(host, message.turn_id, accepted)
    return checks.OVERTAKEN_RETRY.describe(
        f"other messages or new code have changed {', '.join(changed)} since this one's last ctx.commit(). If its "
        "handler resumes from that state, it would repeat or skip work: drop this dead letter and send the remaining "
        "work, and keep each job's position under its own key of a keyed field. Only if it does not depend on that "
        "state, retry once more"
    )


def is_managed(host: AgentHost, message: Envelope) -> bool:
    """Conversations, workflows and undo commands keep their own positions."""
    agent = host.agent
    is_conversation = agent.__cleancut_adapter__.transcript is not None
    return is_conversation or bool(agent.__cleancut_fallback__) or message.type.startswith(UNDO_PREFIX)


def _with_keys_of(cell: KeyedState[Any, Any], field: WatchedField, absent: list[Any]) -> WatchedField:
    if field.keys is None or cell.was_cleared:
        return WatchedField()
    keys = tuple(dict.fromkeys((*field.keys, *map(cell.key_schema.write, (*cell.writes, *cell.popped_absent)))))
    if sum(map(len, keys)) > _KEY_BYTES_MAX:
        return WatchedField()
    # Most lookups are no position, so they leave room for the keys that later turns write.
    with_absent = tuple(dict.fromkeys((*keys, *map(cell.key_schema.write, absent))))
    return WatchedField(with_absent if sum(map(len, with_absent)) <= _KEY_BYTES_MAX // 2 else keys)


def _digest(cell: object, keys: tuple[bytes, ...] | None) -> bytes:
    """Digest the committed values of these keys, or of the whole field. `cell` is None if the field is gone."""
    if cell is None:
        return _UNREADABLE
    if not isinstance(cell, KeyedState):
        return blake3(b"".join(encoded_pieces(cell))).digest(length=_DIGEST_BYTES)
    present: Iterable[object] = cell.data
    if keys is not None:
        try:
            present = cell.data.keys() & map(cell.key_schema.decode, keys)
        except MsgspecError, ValueError:  # a migration has changed the type of the keys
            return _UNREADABLE
    # XOR ignores the order of the entries, which a restore may change.
    combined = 0
    for key in present:
        entry = cell.key_schema.write(key) + ENCODER.encode(cell.data[key])
        combined ^= int.from_bytes(blake3(entry).digest(length=_DIGEST_BYTES))
    return combined.to_bytes(_DIGEST_BYTES)
