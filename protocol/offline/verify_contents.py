"""The deep part of a verification: every pack, every chunk, and what the chunks hold.

Recorded items are parsed and counted again. They are also hashed again if the recording begins at the stream's first
item; otherwise their digest continues a hash that no object holds. Mailboxes, timers and values are decoded without the
user's classes (`protocol.epochs.contents`).
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from blake3 import blake3

from protocol.channels.items import message_count
from protocol.epochs import contents, key_runs
from protocol.epochs.digests import DIGEST_PREFIX, digest, pack_key
from protocol.epochs.documents import chunk_refs
from protocol.epochs.packs import ChunkReader, is_pack, is_repacked
from protocol.errors import ObjectCorrupt, StoreError
from protocol.limits import CONTENT_BYTES_MAX, MIB, PACK_OBJECT_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from protocol.epochs.manifest import AgentSnapshot, ChunkRef, FieldRef, IncomingCut, LocalSnapshot
    from protocol.offline.findings import Findings
    from protocol.ports import ObjectStore


VERIFIED_CHUNKS_MAX: Final = 1_000_000
"""Size of the cache of verified chunks. Consecutive epochs share most chunks."""


class ContentVerifier:
    """Checks packs, chunks and their contents, caching successful checks across epochs."""

    def __init__(self, store: ObjectStore) -> None:
        self._store = store
        self._chunks = ChunkReader(store)
        self._good_packs: set[str] = set()
        self._good_chunks: set[ChunkRef] = set()
        self._gone: set[str] = set()
        """Packs that cannot be read at all. Each is one finding, not one for each of its chunks."""

    def check(self, packs: Iterable[str], snapshots: Mapping[str, LocalSnapshot], into: Findings) -> None:
        """Check everything that these local snapshots name.

        Args:
            packs: What the manifest lists and the local snapshots name, sorted.
            snapshots: By participant, their digests already checked.
            into: Takes the findings.
        """
        self._gone = set()
        for pack in packs:
            self._check_pack(pack, into)
        references = {ref for snapshot in snapshots.values() for ref in chunk_refs(snapshot)}
        into.count("chunks", len(references))
        into.count("bytes", sum(ref.bytes for ref in references))
        for name in (
            "items_in_flight",
            "messages_in_flight",
            "messages_in_mailboxes",
            "timers",
            "outputs",
            "finished_steps",
            "questions",
        ):
            into.count(name)
        for participant, snapshot in snapshots.items():
            check = _SnapshotCheck(self, participant, into)
            for agent in snapshot.agents:
                check.agent(agent)
            check.messages(f"unrouted messages of {participant}", snapshot.unrouted, snapshot.unrouted_count)
            if snapshot.backlog or snapshot.backlog_count:
                check.messages(f"backlog of {participant}", snapshot.backlog or (), snapshot.backlog_count or 0)
            check.tokens(f"input tokens of {participant}", snapshot.input_tokens or ())
            for incoming in snapshot.incoming:
                check.recording(incoming)

    def _check_pack(self, pack: str, into: Findings) -> None:
        if pack in self._good_packs:
            return
        found = into.attempt(partial(self._digest_of, pack), key=pack_key(pack))
        if found is None:
            self._gone.add(pack)
        elif found != pack:
            into.add(
                "corrupt", "the pack's checksum does not match its name", key=pack_key(pack), expected=pack, found=found
            )
        else:
            self._good_packs.add(pack)

    def _digest_of(self, pack: str) -> str:
        """Digest of a pack's bytes; its id if it is repacked and intact."""
        try:
            found = self._hash(pack_key(pack))
        except ObjectCorrupt:
            if not is_repacked(self._store, pack):
                raise
        else:
            if found == pack or not is_repacked(self._store, pack):
                return found
        data = self._store.get(pack_key(pack), size_max=PACK_OBJECT_BYTES_MAX)
        return pack if is_pack(data, pack) else digest(data)

    def _hash(self, key: str) -> str:
        """Reads in steps, so that memory stays flat."""
        size = self._store.size(key)
        hasher = blake3()
        for offset in range(0, size, MIB):
            hasher.update(self._store.get_range(key, offset, min(MIB, size - offset)))
        return DIGEST_PREFIX + hasher.hexdigest()

    def is_good(self, refs: Iterable[ChunkRef]) -> bool:
        """Whether all of these chunks have already been verified."""
        return all(ref in self._good_chunks for ref in refs)

    def mark_good(self, refs: Iterable[ChunkRef]) -> None:
        """Record these chunks as verified."""
        if len(self._good_chunks) < VERIFIED_CHUNKS_MAX:
            self._good_chunks.update(refs)

    def is_gone(self, refs: Iterable[ChunkRef]) -> bool:
        """Whether any of these chunks is in an unreadable pack, which has already been reported."""
        return any(ref.pack in self._gone for ref in refs)

    def read(self, ref: ChunkRef) -> bytes:
        """One chunk; raises `StoreError`."""
        return self._chunks.read(ref)


class _SnapshotCheck:
    """Checks the contents of one participant's snapshot."""

    def __init__(self, verifier: ContentVerifier, participant: str, into: Findings) -> None:
        self._verifier = verifier
        self._participant = participant
        self._findings = into

    def agent(self, agent: AgentSnapshot) -> None:
        self.messages(f"mailbox of {agent.id}", agent.mailbox, agent.mailbox_count)
        if agent.running and not agent.mailbox_count:
            self._findings.add(
                "content", f"{agent.id} was in a turn, but its mailbox is empty", participant=self._participant
            )
        place = f"timers of {agent.id}"
        data = self._join(agent.timers, place)
        if data is not None:
            timers = self._decoded(partial(contents.decode_timers, data, place))
            if timers is not None:
                self._findings.count("timers", len(timers))
                self._compare(place, agent.timers_count, len(timers))
        place = f"outputs of {agent.id}"
        data = self._join(agent.outputs, place)
        if data is not None:
            outputs = self._decoded(partial(contents.decode_outputs, data, place))
            if outputs is not None:
                self._findings.count("outputs", len(outputs))
                self._compare(place, agent.outputs_count, len(outputs))
        self._counted(
            f"finished steps of {agent.id}",
            "finished_steps",
            agent.journal,
            agent.journal_count,
            contents.decode_journal,
        )
        self._counted(
            f"questions of {agent.id}", "questions", agent.questions, agent.questions_count, contents.decode_questions
        )
        if agent.letters or agent.letters_count:
            place = f"dead letters of {agent.id}"
            self._counted(place, "dead_letters", agent.letters, agent.letters_count, contents.decode_letters)
        for ref in agent.replies:
            self._unit((ref,), contents.decode_replies, f"replies of {agent.id}")
        for field in agent.fields:
            self._field(agent, field)

    def _counted(
        self,
        place: str,
        name: str,
        refs: tuple[ChunkRef, ...],
        count: int,
        decode: Callable[[bytes, str], Sequence[object]],
    ) -> None:
        """Check that the chunks decode to a list of `count` items."""
        data = self._join(refs, place)
        if data is None:
            return
        items = self._decoded(partial(decode, data, place))
        if items is not None:
            self._findings.count(name, len(items))
            self._compare(place, count, len(items))

    def messages(self, place: str, refs: tuple[ChunkRef, ...], count: int) -> None:
        data = self._join(refs, place)
        if data is None:
            return
        envelopes = self._decoded(partial(contents.decode_mailbox, data, place))
        if envelopes is not None:
            self._findings.count("messages_in_mailboxes", len(envelopes))
            self._compare(place, count, len(envelopes))

    def tokens(self, place: str, refs: tuple[ChunkRef, ...]) -> None:
        decoders: dict[ChunkRef, Callable[[bytes, str], object]] = {}
        unreadable = None
        try:
            if key_runs.is_legacy(refs, self._verifier.read):
                decoders = dict.fromkeys(refs, contents.decode_tokens)
            else:
                decoders = dict.fromkeys(key_runs.reply_blocks(refs, self._verifier.read), key_runs.decode_block)
        except StoreError as error:
            unreadable = error
        for ref in refs:
            self._unit((ref,), decoders.get(ref), place)
        # A damaged chunk is already reported above. Intact chunks may still not form a table.
        if unreadable is not None and all(self._verifier.is_good((ref,)) for ref in refs):
            self._findings.add("content", f"{place}: {unreadable}", participant=self._participant)

    def recording(self, incoming: IncomingCut) -> None:
        channel = f"{incoming.source}->{self._participant}"
        place = "recorded items"
        data = self._join(incoming.chunks, place, channel)
        if data is None:
            return
        items = self._decoded(partial(contents.decode_channel, data, incoming.items, place), channel)
        if items is None:
            return
        messages = message_count(items)
        self._findings.count("items_in_flight", len(items))
        self._findings.count("messages_in_flight", messages)
        self._compare("recorded messages", incoming.messages, messages, channel)
        self._decoded(partial(contents.messages_of, items, place), channel)
        skipped = (incoming.base or 0) - incoming.received
        if skipped >= 0 and (found := digest(b"".join(items[skipped:]))) != incoming.digest:
            self._findings.add(
                "digest",
                "the recorded items do not match the digest of the bytes that were sent",
                participant=self._participant,
                channel=channel,
                expected=incoming.digest,
                found=found,
            )

    def _field(self, agent: AgentSnapshot, field: FieldRef) -> None:
        place = f"field {field.name} of {agent.id}"
        plain = field.serializer in {"msgpack", "json"}

        def reading(decode: Callable[[bytes, str], object]) -> Callable[[bytes, str], object]:
            return lambda data, name: decode(contents.msgpack_of(field, data, name), name)

        if field.shape == "keyed":
            for segment in field.segments:
                self._unit(segment, reading(contents.decode_segment) if plain else None, place)
        elif field.segments:
            # Without chunks it is a value that was never set.
            whole = tuple(ref for segment in field.segments for ref in segment)
            self._unit(whole, reading(contents.decode_value) if plain else None, place)
        if field.removed:
            self._unit(field.removed, reading(contents.decode_keys), f"{place}, removed keys")

    def _unit(self, refs: tuple[ChunkRef, ...], decode: Callable[[bytes, str], object] | None, place: str) -> None:
        """Check chunks that together hold one value. Without `decode`, only their digests are checked."""
        if refs and self._verifier.is_good(refs):
            return
        data = self._join(refs, place)
        if data is not None and (
            decode is None or self._decoded(partial(_decoded_unit, decode, data, place)) is not None
        ):
            self._verifier.mark_good(refs)

    def _join(self, refs: tuple[ChunkRef, ...], place: str, channel: str = "") -> bytes | None:
        """Join the chunks. If any is unreadable, report it and return None."""
        total = sum(ref.bytes for ref in refs)
        if total > CONTENT_BYTES_MAX:
            self._findings.add(
                "content",
                f"{place}: too large to be read",
                participant=self._participant,
                channel=channel,
                expected=f"at most {CONTENT_BYTES_MAX}",
                found=total,
            )
            return None
        if self._verifier.is_gone(refs):
            return None
        parts = [
            self._findings.attempt(
                partial(self._verifier.read, ref),
                key=pack_key(ref.pack),
                participant=self._participant,
                channel=channel,
                place=place,
            )
            for ref in refs
        ]
        readable = [part for part in parts if part is not None]
        return b"".join(readable) if len(readable) == len(parts) else None

    def _decoded[T](self, decode: Callable[[], T], channel: str = "") -> T | None:
        return self._findings.attempt(decode, participant=self._participant, channel=channel)

    def _compare(self, place: str, expected: int, found: int, channel: str = "") -> None:
        if expected != found:
            self._findings.add(
                "content",
                f"{place}: the count differs from the local snapshot",
                participant=self._participant,
                channel=channel,
                expected=expected,
                found=found,
            )


def _decoded_unit(decode: Callable[[bytes, str], object], data: bytes, place: str) -> tuple[object]:
    """The decoded value in a tuple, because None is a value, too."""
    return (decode(data, place),)
