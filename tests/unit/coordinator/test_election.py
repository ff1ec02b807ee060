"""The rules of the lease row, without a database."""

from coordinator.election import ClusterRow, Election, PollResult
from protocol.limits import LEAD_NS, LEDGER_ROWS_APART, SEAT_NS, SILENCE_NS


def follower(head, now=0):
    election = Election("b")
    election.silence_ns = LEAD_NS
    assert election.polled(PollResult(head, "", ()), now, now)
    return election


def leader(now=0):
    election = Election("a")
    election.silence_ns = LEAD_NS
    election.polled(PollResult(ClusterRow(), "", ()), now, now)
    election.confirmed(election.take(now, above=0), now)
    return election


def append(election, *entries, now=0):
    election.confirmed(write := election.append(now, entries, lambda: "dump"), now)
    return write


def test_a_lease_is_free_only_after_a_poll_that_started_after_its_expiry():
    first = leader()
    other = follower(first.head, now=5)
    same = PollResult(first.head, None, ())
    other.polled(same, LEAD_NS + 4, 9 * LEAD_NS)
    assert not other.is_free
    other.polled(same, LEAD_NS + 5, 9 * LEAD_NS)
    assert other.is_free
    assert first.leads_until < LEAD_NS


def test_each_heartbeat_restarts_the_wait():
    first = leader()
    other = follower(first.head)
    other.polled(PollResult(append(first).after, None, ()), 2 * LEAD_NS, 2 * LEAD_NS)
    assert not other.is_free


def test_a_lease_that_is_given_up_is_free_at_once_and_only_its_holder_gives_it_up():
    first = leader()
    assert follower(first.head).release(0) is None
    first.resign()
    assert follower(first.release(0).after).is_free


def test_a_late_response_neither_starts_nor_revives_a_term():
    late = follower(ClusterRow())
    late.confirmed(late.take(0, above=0), LEAD_NS)
    first = leader()
    write = first.append(0, ["x"], str)
    first.resign()
    first.confirmed(write, 1)
    assert late.leads_until is None
    assert first.leads_until is None
    assert first.head.last == 1
    assert first.is_free


def test_a_term_is_above_all_that_were_seen_and_above_the_ledgers():
    election = follower(ClusterRow(term=7))
    election.polled(PollResult(ClusterRow(term=3), None, ()), 0, 0)
    assert [election.take(0, above=above).after.term for above in (2, 20)] == [8, 21]


def test_replica_with_a_gap_before_the_rows_requests_the_dump():
    one = leader()
    other = leader()
    append(one, "x")
    append(other, "y", "z")
    for found in (
        PollResult(other.head, None, ["z"]),
        PollResult(other.head, None, []),
        PollResult(ClusterRow(), None, []),
    ):
        election = follower(one.head)
        assert not election.polled(found, 0, 0)
        assert election.wanted is None


def test_a_dump_leaves_the_entries_since_the_one_before():
    first = leader()
    dumps = [each for _ in range(2 * LEDGER_ROWS_APART + 1) if (each := append(first, "x")).dump]
    assert [dump.forget for dump in dumps] == [0, LEDGER_ROWS_APART]
    assert PollResult(first.head, "dump", ["x"]).is_intact
    assert not PollResult(first.head, "damp", ["x"]).is_intact


def test_leader_unreachable_by_two_workers_steps_down_temporarily():
    def stands_back(*looks):
        election = leader()
        for number, (seats, heard) in enumerate(looks):
            election.count_others(number * 2 * SEAT_NS, seats=seats, heard=heard)
        return election, election.leads_until is None

    assert not stands_back((1, False), (1, False), (1, False))[1]
    assert not stands_back((2, False), (2, True), (2, False), (2, False))[1]
    election, has_resigned = stands_back((2, False), (2, False), (2, False))
    assert has_resigned
    for now, may_take in ((4 * SEAT_NS + LEAD_NS, False), (6 * SEAT_NS, True)):
        election.polled(PollResult(election.head, None, ()), now, now)
        assert election.may_take == may_take


def test_a_worker_that_has_long_been_without_a_session_lets_the_others_go_first():
    def takes(released_at, now, *, has_session):
        election = follower(leader().head)
        election.own_worker(0, has_session=has_session)
        for at in (released_at, now):
            election.polled(PollResult(ClusterRow(term=1, beat=9), None, ()), at, at)
            election.own_worker(at, has_session=has_session)
        return election.may_take

    assert takes(LEAD_NS, LEAD_NS, has_session=False)
    assert takes(9 * LEAD_NS, 9 * LEAD_NS, has_session=True)
    assert not takes(9 * LEAD_NS, 10 * LEAD_NS, has_session=False)
    assert takes(9 * LEAD_NS, 11 * LEAD_NS, has_session=False)


def look(election, now, head=None):
    election.polled(PollResult(head or election.head, None, ()), now, now)
    return election


def test_a_silent_leader_gets_the_whole_timeout_unless_its_port_is_closed():
    head = ClusterRow(term=1, holder="a", beat=1, url="https://a:1")
    other = follower(head)
    other.silence_ns = SILENCE_NS
    other.port_closed(head)
    assert not look(other, LEAD_NS - 1).is_free
    assert look(other, LEAD_NS).is_free

    look(other, LEAD_NS, head._replace(beat=2))  # it is alive after all
    assert look(other, LEAD_NS + SILENCE_NS - 1).wants_probe
    assert not other.is_free
    assert look(other, LEAD_NS + SILENCE_NS).is_free


def test_a_leader_survives_a_slow_commit_but_knows_that_it_may_have_a_rival():
    first = leader()
    first.silence_ns = SILENCE_NS
    append(first)
    assert 5 * LEAD_NS < first.leads_until < SILENCE_NS
    assert first.is_sole_leader(LEAD_NS // 2)
    assert not first.is_sole_leader(LEAD_NS)


def test_workers_that_all_cannot_reach_each_other_do_not_pass_the_lease_around():
    election = follower(leader().head)
    election.own_worker(0, has_session=False)
    look(election, 4 * SEAT_NS, ClusterRow(term=1, beat=9))
    election.confirmed(election.take(5 * SEAT_NS, above=0), 5 * SEAT_NS)
    for now in (5 * SEAT_NS, 9 * SEAT_NS):
        election.count_others(now, seats=2, heard=False)
    assert election.leads_until is not None

    for now in (10 * SEAT_NS, 14 * SEAT_NS):
        election.count_others(now, seats=1, heard=False, reaches_one=True)
    assert election.leads_until is None


def test_a_worker_that_has_just_started_lets_members_take_the_lease_first():
    election = follower(ClusterRow(term=1, beat=9))
    election.own_worker(0, has_session=False, others_have=True)
    assert not election.may_take
    assert look(election, LEAD_NS).may_take
