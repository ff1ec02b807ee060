"""After `cleancut recover`, whole logs of turns continue, and what may be lost is a gap (P12, P14)."""

import pytest

from coordinator.ledger import LeaveCommand
from coordinator.ledger.commands import CloseGapCommand
from coordinator.ledger.recovery import Evidence, mark_gap, recover
from protocol.epochs.ledger_copy import Numbers
from protocol.members import StreamEnd
from tests.unit.coordinator.ledger.rollback_rig import NOTHING, NOW, come_back, roll_back, turned


def recovered(log, seen=NOTHING, *, logs_count=True, at=NOW):
    state = log.ledger.state
    term = state.term
    recover(state, {}, epoch=0, rows=(), seen=seen, at=at, logs_count=logs_count)
    state.term = term  # the commands of these tests stay in their term
    log.ledger.load(log.ledger.dump())
    return log


def test_members_resume_from_their_logs_and_only_a_later_rollback_skips_numbers():
    log = recovered(turned("a", "b"))
    state = log.ledger.state
    assert [member.id for member in log.ledger.participants.lost_members()] == ["a", "b"]
    assert come_back(log, "a")["session"] > 10**8
    come_back(log, "b", session=2, line=2, streams=())
    assert log.ledger.participants.lost_members() == ()
    assert state.incarnation == 1
    assert not log.ledger.lineage.ancestry.replies_unknown
    assert roll_back(log)["code"] == "incarnation-changed", "the lost ledger may have used 2"
    assert roll_back(log, incarnation=state.next_incarnation)["ok"]
    assert state.leap is None
    assert log.ledger.lineage.ancestry.replies_unknown is True


@pytest.mark.parametrize("why", ["a later fence", "a store that was put back", "a join", "a leave"])
def test_all_participants_roll_back_if_the_ledger_may_be_behind_the_logs(why):
    log = turned("a", "b")
    if why == "a join":
        log.register("c", durability="turn")
    if why == "a leave":
        log.do(LeaveCommand, session=2)
    recovered(log, Numbers(1 + (why == "a later fence"), 0, 0, 0), logs_count=why != "a store that was put back")
    come_back(log, "a", incarnation=1)
    assert log.ledger.state.incarnation_begun is False
    assert log.ledger.state.participants["a"].state == "joining"
    assert log.ledger.lineage.ancestry.replies_unknown


@pytest.mark.parametrize("twice", [False, True])
@pytest.mark.parametrize("shown", ["session", "incarnation", "stream"])
def test_process_ahead_of_the_ledger_invalidates_all_logs(shown, twice):
    log = recovered(turned("a", "b"))
    if twice:
        recovered(log, at=NOW + 10**9)
    if shown == "stream":
        come_back(log, "b", session=2, line=2, streams=(StreamEnd("c", 3, 1, 1),))
    else:
        more = {"wrote_as": 3} if shown == "session" else {"incarnation": 2}
        assert log.register("c", durability="turn", **more)["ok"]
    assert log.ledger.state.leap.missed
    come_back(log, "a")
    assert len(log.ledger.participants.lost_members()) == 2


@pytest.mark.parametrize(
    ("found", "said", "holds"),
    [
        (Evidence(originals="ab"), None, None),
        (Evidence(originals="ab", backup="noon"), None, None),
        (Evidence(originals="a"), "the logs of b have lost their end", True),
        (Evidence(backup="noon", promises_steps=True), "the backup of noon was put back, and what a, b did", True),
        (Evidence(originals="b", restored_from_backup="a", backup="noon"), "what a did", True),
        (Evidence(originals="b", restored_from_backup="a", backup="noon", promises_steps=True), "what a did", False),
        (Evidence(originals="ab", horizon=9), "forgotten by retention", True),
    ],
)
def test_a_gap_is_opened_unless_all_logs_are_seen_to_be_whole(found, said, holds):
    state = recovered(turned("a", "b")).ledger.state
    mark_gap(state, found, at=NOW)
    gap = state.gaps.open
    assert gap is None if said is None else (said in gap.why, gap.holds) == (True, holds)


def test_an_intact_folder_does_not_prevent_a_database_gap_and_gaps_close_separately():
    log = turned("a")
    names = []
    log.ledger.state.participants["a"].shared_log = True
    for at in (NOW, NOW + 10**9):
        mark_gap(recovered(log, at=at).ledger.state, Evidence(originals="a"), at=at)
        names.append(log.ledger.state.gaps.open.name)
    log.do(CloseGapCommand, gap=names[0])
    assert log.ledger.state.gaps.open.name == names[1]
    log.do(CloseGapCommand, gap=names[1])
    assert log.ledger.state.gaps.open is None
