"""The turn log's records, its writer, what replay refuses, and the file driver over all of it."""

from typing import Any

import msgspec
import pytest

from participant.logs.segment import CorruptLog, segment_name
from participant.logs.turns.history import agent_history
from participant.logs.turns.records import (
    AcknowledgedRecord,
    DeliveredRecord,
    PositionRecord,
    ProcessStartRecord,
    ReceivedRecord,
    SentRecord,
    TurnRecord,
    decode_records,
    encode_record,
)
from participant.logs.turns.replay import Replay
from participant.runtime.execution.turn_log.file import TurnLogFile
from participant.runtime.persistence.disk.folder import WriterId
from participant.runtime.persistence.disk.log import Log
from participant.runtime.persistence.disk.log_files import LogFiles
from participant.state.changes import LIST_EDITS, NOTHING
from protocol.errors import RecoveryError
from protocol.system.files import FolderFiles
from protocol.system.uptime import Clocks
from tests.support.fakes.logs_world import IDENTITY
from tests.support.fakes.turnlog_world import ALLOWED, World, body_of, content, replayed

LIFE = WriterId(1, 1)


def decoded(world: World) -> list[Any]:
    return [record for _, records in world.batches for record in decode_records(body_of(records))]


def test_a_turn_is_one_flat_record_of_this_form():
    """Golden: a log of an earlier build must be read."""
    world = World()
    world.arrive("worker/a", (("count", "", 2), ("key", "x", 1), ("unkey", "x", 0), ("remote", "y", 0)))
    world.run("worker/a")
    world.flush()
    ((_, (record,)),) = world.batches
    assert msgspec.msgpack.decode(record)[:9] == [
        1,
        "worker/a",
        (1).to_bytes(16, "big"),
        "q",
        1,
        [["count", 2, None]],
        [["r", 1, msgspec.msgpack.decode(world.remote[0][1])]],
        [],
        [],
    ]
    assert record.hex().startswith("dc001201a8776f726b65722f61c410")
    # The records of earlier releases end before the version, the past or the uptime.
    (now,) = decode_records(body_of([record]))
    assert now.version == 1
    for fields in (16, 15, 14):
        earlier = msgspec.msgpack.encode(msgspec.msgpack.decode(record)[:fields])
        assert decode_records(body_of([earlier])) == [msgspec.structs.replace(now, version=0, state=b"")]


HOUR = 3600 * 10**9


@pytest.mark.parametrize(
    ("set_at", "now", "left"),
    [
        (Clocks(HOUR, 5, "b1"), Clocks(9 * HOUR, 5 + 100, "b1"), 200),
        (Clocks(HOUR, 5, "b1"), Clocks(0, 5 + 100, "b1"), 200),
        (Clocks(HOUR, 5, "b1"), Clocks(HOUR + 100, 1, "b2"), 200),
        (Clocks(HOUR, 0, ""), Clocks(HOUR + 100, 7, "b2"), 200),
        (Clocks(HOUR, 5, "b1"), Clocks(HOUR, 5 + 400, "b1"), -100),
    ],
    ids=["set-ahead", "set-back", "other-boot", "earlier-build", "overdue"],
)
def test_a_logged_timer_keeps_its_time_whatever_is_done_to_the_wall_clock(set_at, now, left):
    world = World()
    world.writer.process_started(1, 1, {}, "", set_at.boot)
    world.arrive("worker/a", ())
    world.flush()
    timer, data = world.message("worker/a", (), 2)
    envelope = world.hosts["worker/a"].mailbox.popleft()[0]
    world.writer.turn(
        envelope,
        changes=[],
        sends=[],
        timers=[(300, timer, data)],
        outputs=[],
        steps=[],
        attempt=1,
        at=set_at.wall,
        uptime=set_at.uptime,
    )
    world.flush()
    again = World(logged=False)
    replay = Replay(again.hosts)
    for first, records in world.batches:
        replay.batch(body_of(records), first)
    replay.finish(1000, now)
    assert [due for due, *_ in again.hosts["worker/a"].timers] == [1000 + left]


def test_a_message_that_comes_and_is_handled_between_two_flushes_costs_one_record():
    world = World()
    world.arrive("worker/a", (("count", "", 1),))
    world.arrive("worker/b", (("count", "", 1),))
    world.run("worker/a")
    world.flush()
    world.run("worker/b")
    world.flush()
    assert [type(record) for record in decoded(world)] == [ReceivedRecord, TurnRecord, TurnRecord]
    turns = [record for record in decoded(world) if isinstance(record, TurnRecord)]
    assert [(turn.source, turn.number) for turn in turns] == [("q", 1), ("q", 2)]


def test_read_only_turn_logs_no_change_and_an_append_logs_only_the_addition():
    world = World()
    world.arrive("worker/a", tuple(("append", "", 4) for _ in range(40)))
    world.run("worker/a")
    world.arrive("worker/a", (("look", "", 0),))
    world.run("worker/a")
    world.arrive("worker/a", (("append", "", 5),))
    world.run("worker/a")
    world.flush()
    first, look, last = decoded(world)
    assert look.changes == []
    ((name, payload, removed),) = last.changes
    _, (kept, new) = msgspec.msgpack.decode(payload)
    assert name == "items"
    assert removed == LIST_EDITS
    assert kept[0] == 0
    assert type(new) is bytes
    assert len(payload) < len(first.changes[0][1]) / 10


def test_an_agent_with_custom_state_is_captured_twice_a_turn():
    world = World()
    host = world.hosts["whole/w"]  # type: ignore[index]
    captures = []
    real = host.agent.capture
    host.agent.capture = lambda: captures.append(1) or real()  # type: ignore[method-assign]
    for text in "abc":
        world.arrive("whole/w", (("say", text, 0),))
        world.run("whole/w")
    assert len(captures) == 2 * len("abc"), "before each turn, to find an outside change, and at its end"
    world.flush()
    again = World(logged=False)
    replayed(world, again)
    assert again.hosts["whole/w"].agent.seen == ["a", "b", "c"]  # type: ignore[index, attr-defined]


def test_positions_markers_acknowledgements_and_outputs_are_recovered():
    """The log gets a repeated position, three turns that send, a marker, an acknowledgement and a delivery.

    Recovery must find exactly the items that are unacknowledged, because the channel resends those.
    """
    world = World()
    writer = world.writer
    writer.process_started(3, 7, {"worker/a": 1}, "0.1")
    writer.position("q", 4)
    writer.position("q", 4)
    for number in range(1, 4):
        world.arrive("worker/a", (("remote", str(number), 0),))
        world.run("worker/a")
    writer.sent("r", 4, b"marker")
    writer.acknowledged("r", 2)
    writer.delivered([b"gone"])
    world.flush()
    assert [type(record) for record in decoded(world)].count(PositionRecord) == 1
    found = replayed(world, World(logged=False))
    assert found.received == {"q": 4}
    assert found.sent == {"r": 4}
    assert found.unacknowledged == {"r": [(3, world.remote[2][1], True), (4, b"marker", False)]}
    assert found.last == ProcessStartRecord(3, 7, {"worker/a": 1}, "0.1")
    assert found.outputs == []
    assert isinstance(decoded(world)[-1], DeliveredRecord)
    assert isinstance(decoded(world)[-2], AcknowledgedRecord)
    assert isinstance(decoded(world)[-3], SentRecord)


def test_what_was_emitted_and_not_delivered_is_released_again():
    world = World()
    envelope, _ = world.message("worker/a", (), 1)
    for identity in (b"one", b"two"):
        world.writer.turn(
            envelope, changes=[], sends=[], timers=[], outputs=[(identity, "bank", b"\x01")], steps=[], attempt=1, at=0
        )
    world.writer.delivered([b"one"])
    world.flush()
    world.batches = [
        (
            1,
            [
                encode_record(ReceivedRecord("q", 1, msgspec.Raw(world.message("worker/a", (), 1)[1]))),
                *world.batches[0][1][1:],
            ],
        )
    ]
    found = replayed(world, World(logged=False))
    assert found.outputs == [("worker/a", (b"two", "bank", b"\x01"))]


def test_a_dead_letter_and_a_stopped_agent_are_recovered():
    world = World()
    world.arrive("worker/a", (("fail", "no", 0),))
    world.arrive("whole/w", (("fail", "no", 0),))
    world.flush()
    world.run("worker/a")
    world.run("whole/w")
    world.flush()
    again = World(logged=False)
    replayed(world, again)
    assert content(again) == content(world)
    assert again.hosts["whole/w"].stopped  # type: ignore[index]
    assert len(again.hosts["whole/w"].mailbox) == 1  # type: ignore[index]


def refused(world: World, reason: str, into: World | None = None) -> None:
    world.flush()
    with pytest.raises(RecoveryError, match=reason):
        replayed(world, into or World(logged=False))


def test_a_log_that_does_not_fit_the_agents_is_refused_by_name():
    world = World()
    world.arrive("worker/a", (("count", "", 1),))
    world.run("worker/a")
    into = World(logged=False)
    del into.hosts["worker/a"]  # type: ignore[arg-type]
    refused(world, "turns of agent worker/a, which is not hosted", into)

    world = World()
    envelope, _ = world.message("worker/a", (), 1)
    nothing: dict[str, Any] = {"sends": [], "timers": [], "outputs": [], "steps": [], "attempt": 1, "at": 0}
    world.writer.turn(envelope, changes=[], **nothing)
    refused(world, "neither epoch nor log has it")

    for change, reason in (
        (("gone", msgspec.Raw(b"\x01"), NOTHING), "its class has no field gone"),
        (("numbers", msgspec.Raw(b"\x91\x92\x01\x01"), NOTHING), "field numbers does not fit its declared type"),
        (("count", msgspec.Raw(b"\xa1x"), NOTHING), "field count does not fit its declared type"),
        (("items", msgspec.Raw(b"\x92\x02\x91\x92\x00\xc4\x01\x90"), NOTHING), "field items does not fit.*block 1"),
    ):
        world = World()
        world.arrive("worker/a", ())
        envelope = world.hosts["worker/a"].mailbox[0][0]  # type: ignore[index]
        world.writer.turn(envelope, changes=[change], **nothing)
        refused(world, reason)

    with pytest.raises(RecoveryError, match="cannot be decoded"):
        Replay({}).batch(b"\x91\x91\x63", 1)


def test_pickles_in_a_log_need_the_right_to_unpickle():
    world = World()
    world.arrive("pickled/p", (("say", "a", 1),))
    world.run("pickled/p")
    world.flush()
    replay = Replay(World(logged=False).hosts)
    with pytest.raises(RecoveryError, match="requires allow_cloudpickle=True"):
        replay.batch(body_of(world.batches[0][1]), 1)


def logger_on(files: Any, **settings: Any) -> TurnLogFile:
    log = Log(LogFiles(files, IDENTITY, **settings))
    log.home.open()
    return TurnLogFile(log.turns)


async def logged_world(files: Any, turns: int, **settings: Any) -> tuple[World, TurnLogFile]:
    """Turns, each made durable before the next."""
    logger = logger_on(files, **settings)
    world = World()
    assert logger.recover(world.hosts, now=0).turns == 0
    await logger.log.log.begin(LIFE)
    logger.record_writer(LIFE, world.hosts.values())
    world.writer = logger.writer
    for number in range(turns):
        world.arrive("worker/a", (("count", "", 1), ("append", "", number)))
        world.run("worker/a")
        await logger.log.wait_durable(logger.flush())
    return world, logger


async def test_logged_turns_are_recovered_and_those_covered_by_an_epoch_are_deleted(tmp_path: Any):
    files = FolderFiles.made(tmp_path / "turns")
    world, logger = await logged_world(files, 12, segment_bytes=200)
    segments = len(files.names())
    assert segments > 3
    position = logger.position
    await logger.log.drop(position - 1)
    assert len(files.names()) < segments
    await logger.log.log.close()
    again = World(logged=False)
    later = logger_on(FolderFiles.made(tmp_path / "turns"))
    with pytest.raises(CorruptLog, match=r"so record \d+ is missing"):
        later.recover(again.hosts, now=0)
    found = logger_on(FolderFiles.made(tmp_path / "turns")).recover(
        again.hosts, after=position - 2, now=0, allowed=ALLOWED
    )
    assert found.turns == 2
    assert world.hosts["worker/a"].turns == 12  # type: ignore[index]


async def test_a_log_truncated_at_any_byte_yields_only_complete_turns(tmp_path: Any):
    """I17 for turns: f(prefix)."""
    files = FolderFiles.made(tmp_path / "turns")
    _, logger = await logged_world(files, 6)
    await logger.log.log.close()
    path = tmp_path / "turns" / segment_name(1)
    whole = path.read_bytes()
    counts = []
    for size in range(len(whole) + 1):
        path.write_bytes(whole[:size])
        again = World(logged=False)
        try:
            found = logger_on(FolderFiles.made(tmp_path / "turns")).recover(again.hosts, now=0)
        except CorruptLog:
            assert not counts
            continue
        counts.append(found.turns)
        worker: Any = again.hosts["worker/a"].agent  # type: ignore[index]
        assert worker.count == found.turns
        assert len(worker.items) == sum(number % 5 + 1 for number in range(found.turns))
    assert counts == sorted(counts)
    assert set(counts) == {1, 2, 3, 4, 5, 6}


async def test_after_a_rollback_the_log_restarts_and_forgets_what_did_not_happen(tmp_path: Any):
    world, logger = await logged_world(FolderFiles.made(tmp_path / "turns"), 4)
    beginning = logger.start_over(WriterId(2, 1), world.hosts.values())
    world.writer = logger.writer
    world.arrive("worker/a", (("count", "", 100),))
    world.run("worker/a")
    await logger.log.wait_durable(logger.flush())
    await logger.log.log.close()
    again = World(logged=False)
    found = logger_on(FolderFiles.made(tmp_path / "turns")).recover(again.hosts, after=beginning - 1, now=0)
    assert found.turns == 1
    worker: Any = again.hosts["worker/a"].agent  # type: ignore[index]
    assert worker.count == 104, "values are logged as they are, not as they change"
    assert found.last is not None
    assert found.last.incarnation == 2


async def test_an_agents_history_is_in_its_log(tmp_path: Any):
    world, logger = await logged_world(FolderFiles.made(tmp_path / "turns"), 2)
    world.arrive("worker/a", (("remote", "x", 0), ("timer", "y", 2)))
    world.run("worker/a")
    world.arrive("worker/a", (("fail", "no", 0),))
    world.run("worker/a")
    await logger.log.wait_durable(logger.flush())
    await logger.log.log.close()
    log = logger_on(FolderFiles.made(tmp_path / "turns")).log
    history = list(agent_history(log.read(), "worker/a"))
    assert [turn["outcome"] for turn in history] == ["committed", "committed", "committed", "dead-letter"]
    assert history[0]["fields"] == ["count", "items"]
    assert history[2]["sends"][0]["target"] == "worker/far"
    assert history[2]["timers"][0]["in_ns"] == 3_000_000_000
    assert history[3]["reason"] == "it raised"
    assert list(agent_history(log.read(), "worker/b")) == []


@pytest.mark.parametrize("came", ["arrived", "timer"])
def test_a_message_that_has_failed_is_still_there_and_says_how_often(came):
    world = World()
    if came == "arrived":
        world.arrive("worker/a", (("count", "", 1),))
    else:
        world.arrive("worker/a", (("timer", "x", 1),))
        world.run("worker/a")
        world.flush()
        world.now += 1_000_000_000_000
        world.hosts["worker/a"].fire_timers(world.now)
    ((envelope, _),) = world.hosts["worker/a"].mailbox
    for attempts in (1, 2):
        world.writer.failed(msgspec.structs.replace(envelope, attempts=attempts), reason="it raised", at=world.now)
    world.flush()
    into = World()
    replayed(world, into)
    host = into.hosts["worker/a"]
    assert [(message.id, message.attempts) for message, _ in host.mailbox] == [(envelope.id, 2)]
    assert host.timers == []
