"""The stored form of a format 2 manifest: an *outline*, which omits what can be derived from the local snapshots.

It has no channels, packs or Merkle root, and lists only suspended agents. `protocol.epochs.stored` fills in the rest.

``members`` maps each participant to ``[session, snapshot]``; other fields of its row come third. If that map is long,
it may be an object of its own beside the local snapshots, the *member table*, and ``members`` is its digest. Epochs
with the same snapshots share it. A row whose only other field is its shards may have them third, as ranges:
``customer:0-511,700-700 teller:0-1023``.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, Final

import msgspec

from protocol.epochs.digests import digest
from protocol.epochs.manifest import LAYERED, Manifest, ManifestMember
from protocol.epochs.signatures import countersigned
from protocol.shards import SHARDS, Shards

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from protocol.keys import ClusterKeys

MEMBERS_BYTES_MAX: Final = 420
"""With a longer map the manifest would pass 1,000 bytes."""

_encode: Final = msgspec.json.Encoder(order="sorted").encode


class _Row(msgspec.Struct, array_like=True):
    session: int
    snapshot: str
    more: dict[str, Any] | str = {}


def parts_check(snapshots: Mapping[str, str]) -> str:
    """`Manifest.parts` for the digests of local snapshots, by participant."""
    return digest(_encode(snapshots))[3:19]


def member_table(members: Iterable[ManifestMember]) -> bytes:
    """Encode the member table. Returns empty bytes if it is small enough to inline in the manifest."""
    data = _encode(_rows(members))
    return data if len(data) > MEMBERS_BYTES_MAX else b""


def sign_outline(manifest: Manifest, keys: ClusterKeys, *, inline: bool = False) -> bytes:
    """Encode and sign a manifest. Unless `inline`, its `member_table` must be durable before the result is stored."""
    document = msgspec.to_builtins(msgspec.structs.replace(manifest, members=(), channels=(), packs=()))
    for name in ("channels", "packs", "merkle_root", "table", "ed25519"):
        document.pop(name, None)
    table = b"" if inline else member_table(manifest.members)
    document.update(
        format=LAYERED,
        members=digest(table) if table else _rows(manifest.members),
        parts=parts_check({member.participant: member.snapshot for member in manifest.members}),
        signature="",
    )
    document["signature"] = keys.sign_manifest(_encode(document))
    return _encode(document | {"ed25519": countersigned(_encode(document), keys)})


def decode_outline(data: bytes) -> Manifest:
    """Decode a stored outline. msgspec errors propagate."""
    document = msgspec.json.decode(data, type=dict[str, Any])
    members = document.get("members")
    rest = {"members": (), "table": members} if isinstance(members, str) else {"members": decode_rows(members)}
    unknown = {"channels": (), "packs": (), "merkle_root": digest(b"")}
    return msgspec.convert({"parts": None} | document | rest | unknown, Manifest)


def decode_rows(members: object) -> tuple[ManifestMember, ...]:
    """The rows in the decoded JSON of ``members``. Raises what msgspec raises."""
    rows = [
        {"agents": (), **_fields(row.more), "participant": name, "session": row.session, "snapshot": row.snapshot}
        for name, row in sorted(msgspec.convert(members, dict[str, _Row]).items())
    ]
    return msgspec.convert(rows, tuple[ManifestMember, ...])


def _rows(members: Iterable[ManifestMember]) -> dict[str, list[Any]]:
    rows = {}
    for member in members:
        extra = msgspec.to_builtins(member if member.left else msgspec.structs.replace(member, agents=()))
        if not extra["agents"]:
            del extra["agents"]
        name = extra.pop("participant")
        row = [extra.pop("session"), extra.pop("snapshot")]
        if member.shards and not member.shards.named and len(extra) == 1:
            extra = min(_ranges(member.shards), extra, key=lambda form: len(_encode(form)))
        rows[name] = [*row, extra] if extra else row
    return rows


def _ranges(shards: Shards) -> str:
    return " ".join(
        f"{kind}:" + ",".join(f"{run.start()}-{run.end() - 1}" for run in re.finditer("1+", f"{mask:b}"[::-1]))
        for kind, mask in shards.bits.items()
    )


def _fields(more: dict[str, Any] | str) -> dict[str, Any]:
    if not isinstance(more, str):
        return more
    masks = []
    for part in more.split(" "):
        kind, _, ranges = part.partition(":")
        mask = 0
        for span in ranges.split(","):
            match = re.fullmatch("([0-9]{1,4})-([0-9]{1,4})", span)
            if match is None or not int(match[1]) <= int(match[2]) < SHARDS:
                raise msgspec.ValidationError(f"{span[:20]!a} is not a valid shard range")
            mask |= (2 << int(match[2])) - (1 << int(match[1]))
        masks.append((kind, f"{mask:x}"))
    return {"shards": {"masks": masks}}
