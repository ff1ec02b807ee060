"""Every decoder of `protocol`, found by looking through its modules, on bytes from anywhere: it accepts, or raises
`WireError` or `StoreError`, never anything else, and imports nothing (scenario A13).

A new function whose name says that it decodes must be listed here, or the first test fails.
"""

import base64
import importlib
import inspect
import pkgutil
import sys
import zlib

import msgspec
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

import protocol
from protocol.channels.frames import FrameCodec
from protocol.channels.items import encode_marker_item, encode_message_item, split_items, split_messages
from protocol.control import messages
from protocol.control.catalogs import kind_structures
from protocol.control.operator_requests import AnswerQuestion
from protocol.control.permits import parse_rate
from protocol.envelope import Envelope
from protocol.epochs import contents, documents, json_form, key_runs, layers, outlines, signatures, stored
from protocol.epochs.digests import check_digest, digest, epoch_of_key, snapshot_key
from protocol.epochs.manifest import LocalSnapshot, Manifest
from protocol.epochs.packs import PackBuilder, PackReader
from protocol.epochs.sleeper_files import SleeperFile, zstd
from protocol.epochs.tombstones import decode_tombstone, tombstone
from protocol.errors import ConfigError, StoreError, WireError
from protocol.keys import ClusterKeys, decode_secret
from protocol.offline.tasks import parse_task_query
from protocol.postgres_url import parse_connection_string
from protocol.settings import decode_text
from protocol.storage import ensure_format
from protocol.storage.memory import MemoryStore
from protocol.storage.names import check_key, check_prefix
from protocol.streams import EVENT_ID, parse_event_id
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
    "messages.decode_to_coordinator": messages.decode_to_coordinator,
    "messages.decode_to_participant": messages.decode_to_participant,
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
    "catalogs.decode_entries": lambda data: kind_structures(base64.b64encode(zlib.compress(data)).decode()),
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


def mutated():
    """A right document with a few wrong bytes, cut or grown: gets further than random bytes do."""

    @st.composite
    def build(draw):
        data = bytearray(draw(st.sampled_from(SAMPLES)))
        for _ in range(draw(st.integers(1, 4))):
            offset = draw(st.integers(0, len(data) - 1))
            data[offset] = draw(st.integers(0, 255))
        data = data[: draw(st.integers(0, len(data)))] if draw(st.booleans()) else data
        return bytes(data) + draw(st.binary(max_size=8))

    return build()


def accepts_or_refuses(decode, given):
    modules = len(sys.modules)
    try:
        decode(given)
    except (WireError, StoreError) as error:
        assert str(error).isprintable()  # noqa: PT017 - both outcomes are right
        assert len(str(error)) < 2000  # noqa: PT017
    assert len(sys.modules) == modules


@given(st.sampled_from([b"", b"\xff\xfe", b"\xfe\xff", b"\xff\xfe\0\0"]), st.binary(max_size=40))
def test_a_file_of_settings_is_text_or_is_refused_by_name(mark, data):
    try:
        assert "\r" not in decode_text("c1.toml", mark + data)
    except ConfigError as error:
        assert "c1.toml" in str(error)  # noqa: PT017 - both outcomes are right


@given(st.dictionaries(st.sampled_from(["state", "kind", "before", "since_ms", "limit", "label.a", "?"]), st.text()))
def test_a_task_query_is_parsed_or_refused_with_a_printable_error(query):
    try:
        assert parse_task_query(query).state == query.get("state", "")
    except ConfigError as error:
        assert str(error).isprintable()  # noqa: PT017 - both outcomes are right


@given(st.text() | st.from_regex(r"\d{0,14}/\d{0,5}[smhdw]", fullmatch=True))
def test_a_rate_is_positive_or_refused_with_a_printable_error(text):
    try:
        assert min(parse_rate(text)) > 0
    except ValueError as error:
        assert str(error).isprintable()  # noqa: PT017 - both outcomes are right


@given(st.text() | st.from_regex(EVENT_ID, fullmatch=True))
def test_an_event_id_is_parsed_or_refused_with_a_printable_error(text):
    try:
        assert parse_event_id(text)[1] >= 0
    except ValueError as error:
        assert str(error).isprintable()  # noqa: PT017 - both outcomes are right


@given(st.sampled_from(["", "postgres://", "postgresql://db/shop?"]), st.text() | st.text("a@/?&=%\n"))
def test_any_connection_string_is_left_for_libpq_to_refuse(start, rest):
    parse_connection_string(start + rest)


def test_every_decoder_of_the_package_is_listed_here():
    listed = {name.rpartition(".")[2] for name in DECODERS} | {name.rpartition(".")[2] for name in TEXT_DECODERS}
    listed |= {decode_text.__name__, parse_task_query.__name__, parse_rate.__name__}
    listed |= {parse_connection_string.__name__, parse_event_id.__name__}
    for module in pkgutil.walk_packages(protocol.__path__, "protocol."):
        loaded = importlib.import_module(module.name)
        for name, member in vars(loaded).items():
            ours = inspect.isfunction(member) and member.__module__ == module.name
            if ours and (name.startswith(("decode_", "split_", "parse_")) or name == "check_key"):
                assert name in listed, f"{module.name}.{name} decodes and is not fuzzed"


@pytest.mark.parametrize("name", DECODERS)
def test_hostile_bytes_raise_only_expected_errors(name):
    for data in HOSTILE:
        accepts_or_refuses(DECODERS[name], data)


@pytest.mark.parametrize("name", DECODERS)
def test_every_decoder_handles_every_valid_document(name):
    for data in SAMPLES:
        accepts_or_refuses(DECODERS[name], data)


@given(data=st.one_of(st.binary(max_size=300), mutated()))
@example(data=b"\x81\xa4type\xa1\x00")  # was shown unescaped in an error
@example(data=b"\x81\xa4type\xa6\x1b[31m!")
def test_arbitrary_bytes_raise_only_expected_errors(data):
    for decode in DECODERS.values():
        accepts_or_refuses(decode, data)


@given(
    data=st.recursive(
        st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.text() | st.binary() | st.floats(),
        lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner),
        max_leaves=20,
    )
)
def test_well_formed_values_of_the_wrong_shape_are_refused_or_accepted(data):
    packed = msgspec.msgpack.encode(data)
    for name, decode in DECODERS.items():
        accepts_or_refuses(decode, packed)
        if name.startswith(("documents", "storage")):
            accepts_or_refuses(decode, msgspec.json.encode(msgspec.to_builtins(data, str_keys=True)))


@given(text=st.text() | st.from_regex(r"[a-z0-9./_-]{0,40}", fullmatch=True) | st.none() | st.integers())
def test_arbitrary_names_raise_only_expected_errors(text):
    for name, decode in TEXT_DECODERS.items():
        if isinstance(text, str) or not name.startswith(("keys", "tokens", "digests.epoch")):
            accepts_or_refuses(decode, text)
