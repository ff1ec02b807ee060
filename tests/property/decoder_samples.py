"""The decoders of `protocol`, with valid and malformed input for them."""

import base64
import zlib

import msgspec

import protocol
from protocol.channels.frames import FrameCodec
from protocol.channels.items import encode_marker_item, encode_message_item, split_items, split_messages
from protocol.control import messages
from protocol.control.catalogs import kind_traits
from protocol.control.operator_requests import AnswerQuestion
from protocol.envelope import Envelope
from protocol.epochs import contents, documents, json_form, key_runs, layers, outlines, signatures, stored
from protocol.epochs.digests import check_digest, digest, epoch_of_key, snapshot_key
from protocol.epochs.manifest import LocalSnapshot, Manifest
from protocol.epochs.packs import PackBuilder, PackReader
from protocol.epochs.sleeper_files import SleeperFile, zstd
from protocol.epochs.tombstones import decode_tombstone, tombstone
from protocol.keys import ClusterKeys, decode_secret
from protocol.storage import ensure_format
from protocol.storage.memory import MemoryStore
from protocol.storage.names import check_key, check_prefix
from protocol.tokens import decode_grant

KEYS = ClusterKeys.from_secret(bytes(range(32)))
CODEC = FrameCodec("demo", KEYS)


def read_pack(data):
    for _ in PackReader.from_bytes(data).chunks():
        pass


def format_document(data):
    store = MemoryStore("demo")
    store.replace_for_test("format.json", data)
    try:
        ensure_format(store, "demo")
    except protocol.ConfigError as error:
        # A well-formed document of another layout or cluster is the user's mistake.
        assert any(fragment in str(error) for fragment in ("layout version", "has format", "belongs to cluster"))  # noqa: PT017


def member_table(data):
    store = MemoryStore("demo")
    store.put(snapshot_key(digest(data)), data)
    stored.with_members(
        store, msgspec.structs.replace(documents.decode_manifest(manifest()), parts="0", table=digest(data))
    )


DECODERS = {
    "wire.FrameCodec.peek": CODEC.peek,
    "wire.FrameCodec.verify_and_open": CODEC.verify_and_open,
    "items.split_messages": lambda data: split_messages(data, max(1, len(data) // 30)),
    "items.split_items": lambda data: split_items(data, max(1, len(data) // 30)),
    "messages.decode_from_coordinator": messages.decode_from_coordinator,
    "messages.decode_from_participant": messages.decode_from_participant,
    "documents.decode_manifest": documents.decode_manifest,
    "documents.decode_local_snapshot": documents.decode_local_snapshot,
    "layers.decode_head": lambda data: layers.decode_head(data, "x"),
    "layers.decode_record": lambda data: layers.decode_record("a/b", data, "x"),
    "layers.decode_sleepers": lambda data: layers.decode_sleepers(data, "x"),
    "layers.decode_token_refs": lambda data: layers.decode_token_refs(data, "x"),
    "sleeper_files.SleeperFile": lambda data: SleeperFile(lambda *_: zstd.compress(data), 0, 0, "x"),
    "stored.decode_object": lambda data: stored.snapshot_of([stored.decode_object(data, digest(data))]),
    "outlines.decode_outline": documents.decode_manifest,
    "outlines.decode_rows": member_table,
    # Its callers pass whole rows.
    "key_runs.decode_rows_in": lambda data: list(
        key_runs.decode_rows_in(
            data[: len(data) - len(data) % key_runs.ROW.size], {data[16 : 16 + key_runs.SHARD_BYTES]}
        )
    ),
    "documents.is_canonical": documents.is_canonical,
    "tombstones.decode_tombstone": decode_tombstone,
    "pack.PackReader": read_pack,
    "contents.decode_value": lambda data: contents.decode_value(data, "x"),
    "json_form.from_json": lambda data: json_form.from_json(data, "x"),
    "signatures.split_signature": signatures.split_signature,
    "contents.decode_sent": lambda data: contents.decode_sent(data, "x"),
    "contents.decode_segment": lambda data: contents.decode_segment(data, "x"),
    "contents.decode_keys": lambda data: contents.decode_keys(data, "x"),
    "contents.decode_envelope": lambda data: contents.decode_envelope(data, "x"),
    "contents.decode_mailbox": lambda data: contents.decode_mailbox(data, "x"),
    "contents.decode_timers": lambda data: contents.decode_timers(data, "x"),
    "contents.decode_outputs": lambda data: contents.decode_outputs(data, "x"),
    "contents.decode_tokens": lambda data: contents.decode_tokens(data, "x"),
    "contents.decode_journal": lambda data: contents.decode_journal(data, "x"),
    "contents.decode_questions": lambda data: contents.decode_questions(data, "x"),
    "contents.decode_letters": lambda data: contents.decode_letters(data, "x"),
    "contents.decode_replies": lambda data: contents.decode_replies(data, "x"),
    "contents.decode_channel": lambda data: contents.messages_of(contents.decode_channel(data, 1, "x"), "x"),
    "key_runs.decode_block": lambda data: key_runs.decode_block(data, "x"),
    "catalogs.decode_entries": lambda data: kind_traits(base64.b64encode(zlib.compress(data)).decode()),
    "keys.decode_secret": decode_secret,
    "storage.ensure_format": format_document,
}
TEXT_DECODERS = {
    "tokens.decode_grant": decode_grant,
    "digests.check_digest": check_digest,
    "digests.epoch_of_key": epoch_of_key,
    "storage.names.check_key": lambda text: check_key("get", text),
    "storage.names.check_prefix": check_prefix,
    "keys.ClusterKeys.role_of": KEYS.role_of,
    "keys.ClusterKeys.verify_manifest": lambda text: KEYS.verify_manifest(b"x", text),
}


def envelope():
    return msgspec.msgpack.encode(Envelope(bytes(16), "a/b", "c/d", "T", 1, b"\x01"))


def frame():
    fields = {"incarnation": 1, "source_session": 2, "target_session": 3, "epoch": 4, "first": 5, "ack": 6, "count": 1}
    return CODEC.encode(**fields, source="a", target="b", body=encode_message_item(envelope()))


def pack():
    builder = PackBuilder()
    builder.add(b"stored")
    builder.add(b"compressed " * 50)
    return builder.finish()[0]


def snapshot():
    return documents.encode_local_snapshot(
        LocalSnapshot(
            cluster="demo",
            participant="a",
            incarnation=1,
            session=1,
            epoch=1,
            topology=1,
            agents=(),
            outgoing=(),
            incoming=(),
        )
    )


def manifest():
    return documents.sign_manifest(
        Manifest(
            cluster="demo",
            epoch=1,
            incarnation=1,
            topology=1,
            started_at=0,
            members=(),
            channels=(),
            packs=(),
            merkle_root=digest(b""),
        ),
        KEYS,
    )


SAMPLES = [
    outlines.sign_outline(documents.decode_manifest(manifest()), KEYS),
    layers.encode_standalone(msgspec.structs.replace(documents.decode_local_snapshot(snapshot()), format=2)),
    msgspec.json.encode({"a": [1, digest(b""), {"agents": ["a/b"]}]}),
    frame(),
    msgspec.msgpack.encode([["a/b", envelope()]]),
    envelope(),
    msgspec.msgpack.encode([Envelope(bytes(16), "a/b", "c/d", "T", 1, b"\x01")]),
    msgspec.msgpack.encode([[5, Envelope(bytes(16), "a/b", "c/d", "T", 1, b"\x01")]]),
    msgspec.msgpack.encode([["key", {"value": 1}]]),
    encode_message_item(envelope()) + encode_marker_item(7),
    messages.encode_control(messages.Heartbeat(session=1)),
    messages.encode_control(messages.Consult(session=1, request=1, what=AnswerQuestion(token="t", answer=b"true"))),
    messages.encode_control(messages.Consulted(session=1, request=1, code="no-effect", body=b"{}")),
    messages.encode_control(messages.StartEpoch(term=1, session=1, incarnation=1, epoch=1, topology=1, deadline_ns=1)),
    pack(),
    snapshot(),
    manifest(),
    tombstone("demo", 7, digest(b"manifest")),
    b'{"cluster":"demo","format":1}',
]
HOSTILE = [
    b"",
    b"\x91" * 100_000,
    b"\x81\xa1a" * 100_000,
    b"[" * 100_000,
    b'{"format":1,"x":' * 50_000,
    b"\xc6\x7f\xff\xff\xff",
    b"\xdd\xff\xff\xff\xff",
    b"\xdf\xff\xff\xff\xff",
    b"\xc9\x7f\xff\xff\xff\x05",
    b"\x84\xa4type\xa8register\xa7cluster\xa4demo",
    b"cos\nsystem\n(S'true'\ntR.",
    b"\x80\x05\x95\x1e\x00\x00\x00\x00\x00\x00\x00\x8c\x05posix\x94\x8c\x06system\x94\x93\x94\x8c\x04true\x94\x85\x94R\x94.",
    b"\x01\x7f\xff\xff\xff",
    b"CLCT" + b"\xff" * 200,
    b"CLPK\x01\0\0\0" + b"\xff" * 44 + b"\x01KPLC",
]
