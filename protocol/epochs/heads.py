"""A caching decoder for local snapshot heads (the part without agent records) of successive epochs.

A mesh has many channels, and few change between epochs, so unchanged channel rows are reused.
"""

# No postponed annotations here: msgspec would compile each of them at every start.

from typing import Final

import msgspec

from protocol.epochs.layers import Head
from protocol.epochs.manifest import IncomingCut, LocalSnapshot, OutgoingCut


class _RawSnapshot(LocalSnapshot, frozen=True, kw_only=True):
    outgoing: msgspec.Raw  # type: ignore[assignment]
    incoming: msgspec.Raw  # type: ignore[assignment]


class _RawHead(Head, frozen=True):
    snapshot: _RawSnapshot


_raw_head: Final = msgspec.msgpack.Decoder(_RawHead).decode
_raw_rows: Final = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode


class _Rows[Row: (IncomingCut, OutgoingCut)]:
    """Caches each participant's latest incoming or outgoing channel rows."""

    def __init__(self, kind: type[Row]) -> None:
        self._decoder: msgspec.msgpack.Decoder[Row] = msgspec.msgpack.Decoder(kind)
        self._known: dict[str, tuple[msgspec.Raw, tuple[Row, ...]]] = {}

    def decode(self, participant: str, data: msgspec.Raw) -> tuple[Row, ...]:
        before, rows = self._known.get(participant, (None, ()))
        if data == before:
            return rows
        raws = _raw_rows(data)
        decode = self._decoder.decode
        if before is None or len(raws) != len(rows):
            rows = tuple(map(decode, raws))
        else:
            pairs = zip(raws, _raw_rows(before), rows, strict=True)
            rows = tuple([row if new == old else decode(new) for new, old, row in pairs])
        self._known[participant] = data.copy(), rows
        return rows


class HeadDecoder:
    """Behaves like a plain decoder, but caches one epoch's channel rows. Thread-safe."""

    def __init__(self) -> None:
        self._outgoing, self._incoming = _Rows(OutgoingCut), _Rows(IncomingCut)

    def decode(self, data: bytes) -> Head:
        """Decode a head. msgspec errors propagate."""
        head = _raw_head(data)
        raw = head.snapshot
        fields = msgspec.structs.asdict(raw)
        fields["outgoing"] = self._outgoing.decode(raw.participant, raw.outgoing)
        fields["incoming"] = self._incoming.decode(raw.participant, raw.incoming)
        return Head(LocalSnapshot(**fields), *msgspec.structs.astuple(head)[1:])
