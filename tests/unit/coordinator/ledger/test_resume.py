"""The ledger's rules of `durability="turn"`: a participant that comes back with its log stays a member, without a
rollback.
"""

from __future__ import annotations

import pytest

from coordinator.ledger import AdoptCommand, ConfigureCommand, Ledger, MarkLostCommand
from coordinator.policy import PolicySettings
from protocol.channels.resumption import Resumption, UnfitLog
from tests.unit.coordinator.ledger.ledger_rig import cluster
from tests.unit.coordinator.ledger.rollback_rig import STREAMS, begin, come_back, roll_back, turned


def lose(log, name):
    return log.do(MarkLostCommand, session=log.ledger.state.participants[name].session, cause="killed")


def test_member_that_is_lost_and_has_its_log_is_a_member_again_without_a_rollback():
    """A lost member registers again with its turn log.

    The next topology must carry its stream positions, because its peers continue their channels from there.
    """
    log = turned("a", "b")
    lose(log, "a")
    assert [member.id for member in log.ledger.participants.lost_members()] == ["a"]
    assert log.topology()["code"] == "members-lost"
    assert come_back(log, "a")["session"] == 3
    record = log.ledger.state.participants["a"]
    assert record.state == "member"
    assert record.line == 1
    assert record.streams == STREAMS
    assert log.ledger.participants.lost_members() == ()
    assert log.ledger.participants.topology_is_stale
    assert log.topology()["ok"]
    members = {member.id: member for member in log.ledger.state.topology.members}
    assert members["a"].session == 3
    assert members["a"].line == 1
    assert members["a"].streams == STREAMS
    assert members["b"].session == 2
    assert members["b"].line == 0
    assert members["b"].streams == ()
    assert log.start()["ok"]


def test_dump_taken_during_a_resume_round_trips():
    log = turned("a", "b")
    lose(log, "a")
    come_back(log, "a")
    other = Ledger("shop")
    other.state.cluster = log.ledger.state.cluster
    other.load(log.ledger.dump())
    assert other.digest() == log.ledger.digest()
    assert other.participants.lost_members() == ()
    assert other.participants.topology_is_stale


def test_open_epoch_ends_with_the_loss_and_the_next_one_has_the_new_session():
    log = turned("a", "b")
    epoch = log.start()["epoch"]
    assert lose(log, "a")["aborted"] == [epoch]
    come_back(log, "a")
    log.topology()
    number = log.start()["epoch"]
    assert log.ledger.epochs.get(number).members["a"].session == 3


def test_member_can_resume_repeatedly_even_before_writing_anything():
    log = turned("a", "b")
    lose(log, "a")
    come_back(log, "a")
    log.topology()
    lose(log, "a")
    # Died before the log said a word of session 3.
    assert come_back(log, "a", boot="boot-3")["session"] == 4
    assert log.ledger.participants.lost_members() == ()
    lose(log, "a")
    assert come_back(log, "a", boot="boot-4", session=3)["session"] == 5
    assert log.ledger.participants.lost_members() != (), (
        "session 3 is neither the last nor the one that the last continued from"
    )


def test_a_shared_log_may_name_any_session_since_the_one_that_the_last_continued_from():
    log = turned("a", "b")
    for boot, session in (("boot-2", 1), ("boot-3", 1), ("boot-4", 3)):
        lose(log, "a")
        resumes = Resumption(session=session, line=1, incarnation=log.ledger.state.incarnation)
        log.register("a", boot=boot, durability="turn", resumes=resumes, shared_log=True)
        assert log.ledger.participants.lost_members() == ()


@pytest.mark.parametrize(
    "fields",
    [{"session": 2}, {"line": 2}, {"incarnation": 7}],
    ids=["another session", "another line", "another incarnation"],
)
def test_a_foreign_log_grants_no_membership(fields):
    log = turned("a", "b")
    lose(log, "a")
    assert come_back(log, "a", **fields)["ok"]
    assert log.ledger.state.participants["a"].state == "joining"
    assert [member.id for member in log.ledger.participants.lost_members()] == ["a"]


def test_an_inconsistent_log_is_never_resumed():
    log = turned("a", "b")
    lose(log, "a")
    come_back(log, "a")
    log.topology()
    session = log.ledger.state.participants["a"].session
    log.do(MarkLostCommand, session=session, cause="its disk has lost what it had synced", damaged=True)
    come_back(log, "a", boot="boot-3", session=session)
    assert log.ledger.state.participants["a"].state == "joining"
    assert log.ledger.participants.lost_members() != ()


def unfit(log, line=1):
    found = Resumption(session=1, line=line, incarnation=log.ledger.state.incarnation)
    return log.register("a", boot="boot-2", durability="turn", unfit=UnfitLog(found, "it needs state_version 2"))


def test_code_incompatible_with_the_log_gets_no_session_and_the_log_stays_valid():
    log = turned("a", "b")
    lose(log, "a")
    result = unfit(log)
    assert "session" not in result
    assert "it needs state_version 2. Start compatible code" in result["unfit"]
    assert log.ledger.state.participants["a"].needs == "it needs state_version 2"
    come_back(log, "a", boot="boot-3")
    assert log.ledger.participants.lost_members() == ()
    assert log.ledger.state.participants["a"].needs == ""


def test_obsolete_log_need_not_be_compatible():
    log = turned("a", "b")
    lose(log, "a")
    assert unfit(log, line=9)["session"] == 3


def test_changed_agents_or_targets_prevent_a_resume():
    for fields in ({"agents": ("w/a", "w/more")}, {"targets": ("b",)}):
        log = turned("a", "b")
        lose(log, "a")
        resumption = Resumption(session=1, line=1, incarnation=1, streams=STREAMS)
        assert log.register("a", boot="boot-2", durability="turn", resumes=resumption, **fields)["ok"]
        assert log.ledger.participants.lost_members() != ()


HELD = ("w/a", "w/b")


def moved(**fields):
    """b hosts the agent of a now, in incarnation 2. Both have lines of their own."""
    log = cluster()
    log.do(ConfigureCommand, policy=PolicySettings(recovery="auto", durability="turn"))
    log.register("a", durability="turn")
    log.register("b", durability="turn", kinds=("w",), **fields)
    log.topology()
    assert log.do(AdoptCommand, session=2, agents=("w/a",), move=True)["ok"]
    assert roll_back(log, 0)["ok"]
    begin(log, "a", "b")
    return log


def given_back(log, name="b", held=HELD, **fields):
    session = log.ledger.state.participants[name].session
    told = Resumption(session=session, line=session, incarnation=2, agents=held)
    settings = {"durability": "turn", "kinds": ("w",), **fields}
    return log.register(name, boot=f"boot-after-{session}", resumes=told, **settings)


def test_member_that_was_given_agents_continues_with_them():
    """A member adopts an agent in a rollback, and then crashes twice.

    It does not declare that agent, so its registration must keep the agent from its log.
    """
    log = moved()
    lose(log, "b")
    assert given_back(log)["ok"]
    record = log.ledger.state.participants["b"]
    assert record.state == "member"
    assert record.agents == HELD
    assert record.adopted == ("w/a",)
    assert record.line == 2
    assert log.ledger.participants.lost_members() == ()
    assert log.topology()["ok"]
    assert [member.agents for member in log.ledger.state.topology.members] == [(), HELD]
    # And again, from what that life has written.
    lose(log, "b")
    log.register(
        "b",
        boot="boot-3",
        durability="turn",
        kinds=("w",),
        resumes=Resumption(session=3, line=2, incarnation=2, agents=HELD),
    )
    assert log.ledger.participants.lost_members() == ()


def test_member_that_gave_its_agent_away_continues_without_it_also_while_its_host_is_lost():
    log = moved()
    lose(log, "b")
    lose(log, "a")
    assert given_back(log, "a", (), kinds=())["ok"]
    assert log.ledger.state.participants["a"].agents == ()
    assert log.ledger.participants.host_of("w/a") is None
    assert [member.id for member in log.ledger.participants.lost_members()] == ["b"]
    assert given_back(log)["ok"]
    assert log.ledger.participants.host_of("w/a") == "b"
    assert log.ledger.participants.lost_members() == ()


@pytest.mark.parametrize(
    ("held", "fields"),
    [
        (("w/b",), {}),
        (None, {}),
        (("w/a", "w/b", "w/c"), {}),
        (HELD, {"agents": HELD}),
        (HELD, {"agents": ()}),
    ],
    ids=[
        "not what it was given",
        "of its program's agents alone",
        "one that it never had",
        "declares it now",
        "declares none",
    ],
)
def test_a_log_of_other_agents_grants_no_membership(held, fields):
    log = moved()
    lose(log, "b")
    assert given_back(log, held=held, **fields)["ok"]
    assert [member.id for member in log.ledger.participants.lost_members()] == ["b"]


@pytest.mark.parametrize("adopted", [False, True])
def test_member_whose_agent_is_reassigned_needs_a_full_rollback(adopted):
    log = moved()
    lose(log, "b")
    if adopted:
        assert log.do(AdoptCommand, session=1, agents=("w/a",))["ok"]
    else:
        lose(log, "a")
        log.register("a", boot="boot-anew", durability="turn")
        assert log.ledger.participants.host_of("w/a") == "a"
    assert given_back(log)["ok"]
    record = log.ledger.state.participants["b"]
    assert record.state == "joining"
    assert record.agents == ("w/b",)
    assert "b" in [member.id for member in log.ledger.participants.lost_members()]


def test_durability_is_cluster_wide_and_a_mismatch_is_refused():
    log = turned("a")
    refused = log.register("b")
    assert refused["code"] == "durability"
    assert "b was started with durability 'epoch', the cluster's is 'turn'" in refused["sentence"]


def test_durability_changes_only_in_an_empty_cluster():
    log = turned("a")
    assert log.do(ConfigureCommand, policy=PolicySettings(durability="epoch"))["code"] == "durability"
    assert log.do(ConfigureCommand, policy=PolicySettings(durability="turn", interval_ns=5))["ok"]
    lose(log, "a")
    assert log.do(ConfigureCommand, policy=PolicySettings(durability="epoch"))["ok"]
    assert log.register("a", boot="boot-2")["ok"]
