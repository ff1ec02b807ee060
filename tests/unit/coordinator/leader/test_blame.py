"""What an epoch waited for, in words."""

import pytest

from coordinator.leader.blame import explain_deadline, why
from coordinator.leader.progress import begin_notes
from coordinator.ledger import EpochRecord, MemberRecord
from coordinator.ledger.records import AbortRecord
from protocol.control.alerts import DATABASE_UNAVAILABLE, DEAD_LETTERS, DISK_FULL, UNREACHABLE_PEER, Alert, Alerts
from protocol.control.messages import Heartbeat
from protocol.ids import Instant
from tests.support.fakes.coordinator_world import MANUAL, MS, SECOND, cluster, replace_struct


def record(*names: str, **fields) -> EpochRecord:
    return EpochRecord(
        epoch=7,
        started_at=0,
        deadline_ns=2 * SECOND,
        terms=(1,),
        incarnation=1,
        topology=1,
        members={name: MemberRecord(session=i + 1) for i, name in enumerate(names)},
        members_count=len(names),
        **fields,
    )


def verdict_of(told: dict[str, tuple[str, tuple[str, ...]]], reported: tuple[str, ...] = ()):
    epoch = record("a", "b", "c", "d")
    for name in reported:
        epoch.members[name].snapshot = "b3:x"
    notes = begin_notes(epoch, Instant(0))
    for name, (phase, open_channels) in told.items():
        notes.record_phase(name, phase, open_channels, Instant(SECOND))
    return explain_deadline(epoch, notes, heard_at=lambda _: Instant(SECOND), now=Instant(2 * SECOND))


def test_participant_that_has_not_recorded_is_to_blame_before_those_that_wait_for_its_marker():
    verdict = verdict_of({"a": ("channels", ("c",)), "b": ("channels", ("c",)), "d": ("channels", ("c",))})
    assert verdict.participant == "c"
    assert verdict.phase == "record"
    assert verdict.cause == (
        "c never said that it recorded its state; last heard 1.00 s ago; 4 of 4 members had not reported"
    )
    assert [(n.participant, n.phase, n.open_channels) for n in verdict.waiting] == [
        ("c", "record", ()),
        ("a", "channels", ("c",)),
        ("b", "channels", ("c",)),
        ("d", "channels", ("c",)),
    ]


def test_open_channels_are_reported_when_everybody_has_recorded():
    verdict = verdict_of({"b": ("channels", ("d", "a"))}, reported=("a", "c", "d"))
    assert verdict.participant == "b"
    assert verdict.phase == "channels"
    assert "b was still waiting for markers on its channels (a->b, d->b)" in verdict.cause


@pytest.mark.parametrize(
    ("phase", "words"),
    [
        ("encode", "to encode its state"),
        ("upload", "to write its state to the store"),
        ("report", "to report"),
    ],
)
def test_the_phase_is_the_last_one_reported(phase, words):
    verdict = verdict_of({"b": (phase, ())}, reported=("a", "c", "d"))
    assert verdict.phase == phase
    assert words in verdict.cause


def test_progress_never_goes_backwards_and_unknown_phases_are_ignored():
    epoch = record("a")
    notes = begin_notes(epoch, Instant(0))
    notes.record_phase("a", "upload", (), Instant(1))
    notes.record_phase("a", "channels", ("b",), Instant(2))
    notes.record_phase("a", "dancing", (), Instant(3))
    assert notes.progress["a"].phase == "upload"


def test_a_repeated_phase_keeps_its_first_timestamp():
    notes = begin_notes(record("a"), Instant(0))
    notes.record_phase("a", "channels", ("b", "c"), Instant(1))
    notes.record_phase("a", "channels", ("c",), Instant(2))
    assert notes.progress["a"].reported_at == 1
    assert notes.progress["a"].open_channels == ("c",)


def test_leader_itself_is_to_blame_when_all_reports_are_in():
    verdict = verdict_of({}, reported=("a", "b", "c", "d"))
    assert verdict.participant == ""
    assert verdict.phase == "assemble"
    assert "all 4 reports were in" in verdict.cause


def test_many_missing_participants_are_counted_and_some_named():
    names = [f"p{i:03}" for i in range(100)]
    epoch = record(*names)
    notes = begin_notes(epoch, Instant(0))
    verdict = explain_deadline(epoch, notes, heard_at=lambda _: None, now=Instant(SECOND))
    assert verdict.waiting_count == 100
    assert len(verdict.waiting) == 16
    assert "last heard" not in verdict.cause


def test_aborted_epoch_reports_participant_phase_cause_and_open_channels():
    world = cluster("a", "b", "c", policy=MANUAL)
    c = world.participants["c"]
    c._take_part = lambda order: None
    a = world.participants["a"]
    a.reports = False
    world.trigger()
    world.run(0.1)
    from protocol.control.messages import EpochProgress

    a.send(EpochProgress(session=a.session, epoch=1, phase="channels", open_channels=("c", "nobody", "\x1b[2J")))
    world.run(until=lambda: world.state_of(1) == "aborted")
    answer = why(world.epoch(1))
    text = " ".join(answer["sentences"])
    assert "Epoch 1 (manual) was aborted after 2.0" in text
    assert "It ended in phase record of c: deadline of 2 s: c never said that it recorded its state" in text
    assert "a had been waiting for markers on its channels for" in text
    assert "(c->a)" in text
    assert "\x1b" not in text
    assert {"participant": "a", "phase": "channels", "channel": "c->a"}.items() <= next(
        row for row in answer["phases"] if row.get("channel")
    ).items()


def test_committed_epoch_names_the_slowest_of_each_phase_and_the_leaders_part():
    epoch = record("a", "b", state="committed", took_ns=120 * MS, phases={"collect": 90 * MS, "assemble": 5 * MS})
    for name, factor in (("a", 1), ("b", 2)):
        member = epoch.members[name]
        member.snapshot = "b3:x"
        member.waited_ns = 40 * MS * factor
        timings = {"record": MS, "channels": 10 * MS, "encode": 20 * MS, "upload": 35 * MS}
        member.timings = {phase: ns * factor for phase, ns in timings.items()}
    answer = why(epoch)
    assert answer["sentences"] == [
        "Epoch 7 committed after 0.12 s with 2 members.",
        "Slowest in phase record: b with 2.0 ms.",
        "Slowest in phase channels: b with 20.0 ms.",
        "Slowest in phase encode: b with 20.0 ms.",
        "Slowest in phase upload: b with 30.0 ms.",
        "The last report came from b after 80.0 ms.",
        "The leader's own part: collect 90.0 ms, assemble 5.0 ms.",
    ]
    assert answer["phases"][0] == {"participant": "", "phase": "collect", "took_ms": 90.0, "ms": 90.0}
    assert answer["phases"][1] == {"participant": "b", "phase": "upload", "took_ms": 30.0, "ms": 30.0}


def test_open_epoch_reports_awaited_participants_on_leader_and_follower():
    world = cluster("a", "b", policy=replace_struct(MANUAL, deadline_ns=60 * SECOND))
    world.participants["b"].reports = False
    world.trigger()
    world.run(1)
    now = Instant(world.now)
    leader = world.leader.machine.why(1, now)
    assert "is open: 1 of 2 members have reported." in leader["sentences"][0]
    assert leader["sentences"][1].startswith("b has been waiting for markers on its channels for 1.00 s")
    assert why(world.epoch(1))["sentences"][1] == "Not reported yet: b."
    assert world.leader.machine.why(99, now) is None


def test_epoch_that_outlived_its_leader_says_so():
    epoch = record("a", state="sealed")
    epoch.terms = (3, 4)
    epoch.members["a"].snapshot = "b3:x"
    epoch.reported_count = 1
    sentences = why(epoch)["sentences"]
    assert "It is sealed: its manifest is being stored, then it is committed." in sentences
    assert "Leadership changed while it was open: terms 3, 4." in sentences


def test_epoch_that_waits_for_nothing_but_the_leader_says_so():
    epoch = record("a")
    epoch.members["a"].snapshot = "b3:x"
    epoch.reported_count = 1
    assert why(epoch)["sentences"][1] == "All reports are in; it waits for the cut to be read and checked."


def test_participants_beyond_those_listed_are_counted():
    epoch = record(
        "a", state="aborted", abort=AbortRecord(participant="", phase="operator", cause="x", waiting_count=3)
    )
    assert "3 more had not reported either." in why(epoch)["sentences"]


BROKER_DOWN = Alert(kind=UNREACHABLE_PEER, peer="b", detail="a hears nothing from b: no connection to the MQTT broker")


def stalled_world():
    world = cluster("a", "b", policy=MANUAL)
    world.participants["b"]._take_part = lambda order: None
    return world


def report_alert(world, alert):
    reporter = world.participants["a"]
    reporter.send(Heartbeat(session=reporter.session, alerts=Alerts(listed=(alert,), totals={alert.kind: 1})))


def explanation_of_abort(world):
    world.run(until=lambda: world.state_of(1) == "aborted")
    return " ".join(why(world.epoch(1))["sentences"])


@pytest.mark.parametrize(
    ("alert", "words"),
    [
        (BROKER_DOWN, "no connection to the MQTT broker"),
        (Alert(kind=DISK_FULL, detail="no space left"), "a: disk-full, no space left"),
        (Alert(kind=DATABASE_UNAVAILABLE, detail="refused"), "a: database-away, refused"),
    ],
)
def test_an_abort_names_a_problem_that_has_passed_before_the_deadline(alert, words):
    world = stalled_world()
    world.trigger()
    world.run(0.1)
    report_alert(world, alert)
    assert words in explanation_of_abort(world)


def test_an_abort_names_a_member_that_was_disconnected_and_has_returned():
    world = stalled_world()
    world.trigger()
    world.run(0.1)
    world.participants["b"].disconnect("connection reset")
    world.run(0.1)
    world.participants["b"].connect()
    assert "b was disconnected from the leader (connection reset)" in explanation_of_abort(world)


def test_an_abort_blames_neither_an_earlier_problem_nor_an_unrelated_alert():
    world = stalled_world()
    report_alert(world, BROKER_DOWN)
    world.run(0.1)
    world.trigger()
    world.run(0.1)
    report_alert(world, Alert(kind=DEAD_LETTERS, detail="the broker agent has failed"))
    assert "broker" not in explanation_of_abort(world)


def test_a_slow_epoch_names_its_problem_after_the_commit_and_the_next_one_does_not():
    world = cluster("a", "b", policy=MANUAL)
    late = world.participants["b"]
    take_part, orders = late._take_part, []
    late._take_part = orders.append
    world.trigger()
    world.run(0.1)
    report_alert(world, BROKER_DOWN)
    world.run(0.1)
    late._take_part = take_part
    take_part(orders[0])
    world.run(until=lambda: world.state_of(1) == "committed")
    world.trigger()
    world.run(until=lambda: world.state_of(2) == "committed")
    slow, quick = (" ".join(world.leader.machine.why(epoch, Instant(0))["sentences"]) for epoch in (1, 2))
    assert "While it was open: a hears nothing from b: no connection to the MQTT broker." in slow
    assert "broker" not in quick
