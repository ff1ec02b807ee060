"""Redacts secrets from a `Moment` (a recorded epoch), so that it can be saved as a test fixture.

Every occurrence of a secret is overwritten with a mask of the same length. Encodings therefore stay valid, and equal
secrets stay equal.
"""

from __future__ import annotations

import re
from copy import copy
from difflib import SequenceMatcher
from itertools import accumulate, pairwise
from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec.structs import replace

from participant.testing.moment import KEYS, NAME, Moment
from protocol.epochs.digests import digest, manifest_key, pack_key, snapshot_key
from protocol.epochs.documents import encode_local_snapshot, packs_of, sign_manifest
from protocol.epochs.layers import encode_standalone
from protocol.epochs.manifest import LAYERED, ChunkRef
from protocol.epochs.outlines import sign_outline
from protocol.epochs.packs import PackBuilder
from protocol.epochs.stored import read_snapshot
from protocol.errors import ConfigError
from protocol.offline.rows import rows_of
from protocol.storage.memory import MemoryStore

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from participant.agents.agent import Agent

_SECRET_NAMES: Final = re.compile(
    r"(?i)passw(or)?d|passphrase|secret|credential|authorization|cookie|(api|access|private).?key|token$"
)
_SECRET_VALUES: Final = re.compile(
    r"\b(?:sk|pk|rk|gh[pousr]|github_pat|xox[a-z])[-_][\w-]{12,}|\b(?:AKIA|AIza)[\w-]{16,}|\beyJ[\w-]+\.[\w-]+\.[\w-]+"
    r"|(?<=Bearer )[\w.~+/=-]{8,}|(?<=://)[^/\s:@]*:[^/\s@]+(?=@)|-----BEGIN [A-Z ]*PRIVATE KEY-----[^-]+"
)
_RESERVED_KEYS: Final = frozenset(
    (
        "id",
        "task",
        "token",
        "source",
        "target",
        "agent",
        "participant",
        "type",
        "sink",
        "kind",
        "name",
        "state",
        "message_id",
    )
)
"""Cleancut's own keys in a row. Redacting their values would make the epoch impossible to resume."""
_SHORT: Final = 8
"""Secrets with fewer bytes are masked only as complete strings, or they would match inside numbers and names."""


def redacted(moment: Moment, classes: Iterable[type[Agent]]) -> tuple[Moment, int]:
    """Return a redacted copy, and the number of secrets that were masked.

    A secret is a text under a name such as ``password`` or ``api_key``, one that looks like a key, and whatever a
    class's ``history=`` or the ``redact=`` of a text field takes out of any text.
    """
    redactors: list[Any] = []
    for cls in classes:
        redactors += [
            field.redact for field in cls.__cleancut_fields__.values() if field.redact and field.declared is str
        ]
        redactors += filter(callable, [cls.__cleancut_history__])
    reader = moment.reader()
    values: list[tuple[object, object]] = [(step.name, step.result) for step in moment.steps.values() if step]
    values += [("", [step.reason, step.shown, ""]) for step in moment.steps.values() if step]
    values += [("", msgspec.msgpack.encode(reply)) for name in reader.members for _, reply in reader.replies(name)]
    messages = [message for row in reader.manifest.channels for message in reader.channel(row.source, row.target)]
    messages += [message for name in reader.members for message in reader.unrouted(name)]
    for agent in reader.agents():
        messages += [*reader.mailbox(agent), *(message for _, message in reader.timers(agent))]
        messages += [letter.message for letter in reader.dead_letters(agent)]
    values += [header for message in messages for header in message.headers]
    for row in rows_of(reader):
        key = row.key if isinstance(row.key, str) else None  # a tuple comes as a list
        value = {key: row.value} if row.field else {name: row.value[name] for name in row.value.keys() - _RESERVED_KEYS}
        values += [(row.field, value), ("", row.key)]
    secrets = {text.encode() for name, value in values for text in _find_secrets(name, value, redactors) if text}
    masks: dict[bytes, bytes] = {}
    for number, secret in enumerate(sorted(secrets, key=lambda text: (-len(text), text))):
        mask = (b"%d" % number).rjust(len(secret), b"*")[-len(secret) :]
        # A short secret must follow its MessagePack string header (0xA0 + length), or be quoted.
        if len(secret) >= _SHORT:
            frames = [(b"", b"")]
        else:
            frames = [(bytes([0xA0 + len(secret)]), b""), (b'"', b'"'), (b"'", b"'")]
        masks |= {before + secret + after: before + mask + after for before, after in frames}
    pattern = re.compile(b"|".join(map(re.escape, masks)) or b"(?!)")
    return _rewritten(moment, lambda data: pattern.sub(lambda match: masks[match[0]], data)), len(secrets)


def _find_secrets(name: object, value: object, redactors: list[Callable[[str], str]]) -> Iterator[str]:
    name = name.decode(errors="ignore") if isinstance(name, bytes) else name  # undo keeps encoded keys
    named = isinstance(name, str) and _SECRET_NAMES.search(name)
    if isinstance(value, dict):
        for key, item in value.items():
            yield from _find_secrets(name if named else key, item, redactors)
    elif isinstance(value, list | tuple):
        pair = len(value) == 2 and not named  # such as a header
        for at, item in enumerate(value):
            yield from _find_secrets(value[0] if pair and at else name, item, redactors)
    elif isinstance(value, bytes):
        try:
            inner = msgspec.msgpack.decode(value)
        except msgspec.MsgspecError, ValueError:
            inner = value.decode(errors="ignore")
        yield from _find_secrets(name, inner, redactors)
    elif isinstance(value, str):
        yield from [value] if named else _SECRET_VALUES.findall(value)
        for function in redactors:
            try:
                kept = str(function(value))
            except Exception as error:  # noqa: BLE001 - the user's code; its message may quote the secret
                raise ConfigError(
                    "redact", f"{function.__name__} raised {type(error).__name__} while redacting"
                ) from None
            # The secret is the span that the redactor has changed.
            changes = [] if kept == value else SequenceMatcher(None, value, kept, autojunk=False).get_opcodes()
            if spans := [(first, end) for what, first, end, _, _ in changes if what != "equal"]:
                taken = value[spans[0][0] : spans[-1][1]]
                yield taken if len(taken) >= _SHORT else value


def _rewritten(moment: Moment, change: Callable[[bytes], bytes]) -> Moment:
    """A copy in which all content has gone through `change`, which keeps its length."""
    reader = moment.reader()
    manifest = reader.manifest
    builders = [PackBuilder()]
    moved: dict[tuple[ChunkRef, ...], list[tuple[str, int, int]]] = {}

    def pack(refs: tuple[ChunkRef, ...]) -> tuple[ChunkRef, ...]:
        data = change(reader.read(refs))
        moved[refs] = []
        for first, end in pairwise(accumulate((ref.bytes for ref in refs), initial=0)):
            if builders[-1].full:
                builders.append(PackBuilder())
            moved[refs].append((builders[-1].add(data[first:end]), len(builders) - 1, end - first))
        return refs

    def mapped(part: Any, chunks: Callable[[tuple[ChunkRef, ...]], object]) -> Any:  # noqa: ANN401 - any part of a record
        if isinstance(part, tuple):
            return (
                chunks(part) if part and isinstance(part[0], ChunkRef) else tuple(mapped(item, chunks) for item in part)
            )
        if isinstance(part, msgspec.Struct):
            new = {name: mapped(getattr(part, name), chunks) for name in part.__struct_fields__}
            if isinstance(reason := new.get("reason"), str):
                new["reason"] = change(reason.encode()).decode()
            if "waits" in new:
                new["waits"] = None  # it has a copy of each question's text. Without it the turn runs at once
            return replace(part, **new)
        return part

    # Two passes: pack the redacted chunks, then rewrite the references once the packs' digests are known.
    parts = [
        mapped(replace(read_snapshot(moment.store, row.snapshot), sleepers=msgspec.UNSET), pack)
        for row in manifest.members
    ]
    other = copy(moment)
    other.lookups = []  # a step that is read later would keep its secrets
    other.store = store = MemoryStore(NAME)
    packs = [builder.finish() for builder in builders]
    for data, name, _ in packs:
        store.put(pack_key(name), data)
    parts = [
        mapped(part, lambda refs: tuple(ChunkRef(name, packs[at][1], size) for name, at, size in moved[refs]))
        for part in parts
    ]
    members = []
    for row, part in zip(manifest.members, parts, strict=True):
        data = (encode_standalone if part.format == LAYERED else encode_local_snapshot)(part)
        store.put(snapshot_key(digest(data)), data)
        members.append(replace(row, snapshot=digest(data)))
    manifest = replace(manifest, members=tuple(members), packs=packs_of(parts))
    signed = sign_outline(manifest, KEYS, inline=True) if manifest.format == LAYERED else sign_manifest(manifest, KEYS)
    store.put(manifest_key(moment.epoch), signed)
    other.steps = {
        token: step and msgspec.msgpack.decode(change(msgspec.msgpack.encode(step)), type=type(step))
        for token, step in moment.steps.items()
    }
    return other
