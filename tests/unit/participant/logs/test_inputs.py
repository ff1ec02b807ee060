"""Identity of outside input, and what an input log's records say of tokens and epochs."""

from __future__ import annotations

from itertools import islice

import msgspec
import pytest

from participant.logs.inputs import (
    CUTS_KEPT,
    MARKS_KEPT,
    OUTSIDE,
    InputIndex,
    InputRecord,
    JoinRecord,
    MarkRecord,
    TokensRecord,
    came_with_token,
    check_token,
    decode_records,
    encode_record,
    input_digest,
    inputs_of,
    process_message_ids,
    token_hash,
    token_message_id,
)
from protocol.errors import LimitExceeded, ObjectCorrupt, Refused
from protocol.restore.ancestry import Ancestry


def taken(token: str, *, body: bytes = b"body") -> InputRecord:
    hashed = token_hash("shop", token) if token else b""
    return InputRecord(hashed, input_digest("a/b", "order", 1, body), b"envelope")


def index_of(*records, **settings) -> InputIndex:
    index = InputIndex(**settings)
    for position, record in enumerate(records, 1):
        index.apply(position, record)
    return index


def looked_up(index: InputIndex, token: str, *, body: bytes = b"body"):
    return index.look_up(token_hash("shop", token), input_digest("a/b", "order", 1, body))


def test_records_round_trip():
    records = [taken("t"), MarkRecord(3, 9), JoinRecord(2, 4), TokensRecord(((b"t" * 16, b"d" * 16, 5),))]
    body = b"\x94" + b"".join(encode_record(record) for record in records)
    assert decode_records(body, "here") == records
    assert [number for number, _ in inputs_of(7, records)] == [7]


@pytest.mark.parametrize("body", [b"", b"\x91\x01", b"\x91\x91\xa5other", b"\xc1"])
def test_foreign_bytes_are_not_accepted_as_input_records(body):
    with pytest.raises(ObjectCorrupt, match="here"):
        decode_records(body, "here")


def test_token_maps_to_its_position_only_for_the_same_content():
    index = index_of(taken("one"), taken("two"))
    assert looked_up(index, "two").position == 2
    assert looked_up(index, "three") is None
    with pytest.raises(Refused, match="already used with another") as error:
        looked_up(index, "one", body=b"another")
    assert error.value.code == "token-conflict"


def test_digests_and_ids_depend_on_the_whole_request():
    digests = {
        input_digest(target, name, version, body)
        for target in ("a/b", "a/c")
        for name in ("order", "orde")
        for version in (1, 2)
        for body in (b"x", b"y")
    }
    assert len(digests) == 16
    ids = {token_message_id(token_hash(cluster, token)) for cluster in "ab" for token in "tu"}
    assert all(came_with_token(OUTSIDE, identifier) for identifier in ids)
    assert not any(came_with_token("till/a", identifier) for identifier in ids)
    without = {message_id for boot in ("ff" * 16, "0e" * 16) for message_id in islice(process_message_ids(boot), 150)}
    assert not any(came_with_token(OUTSIDE, message_id) for message_id in without)
    assert len(ids) == 4
    assert len(without) == 300
    assert token_hash("a", "t") != token_hash("b", "t")


@pytest.mark.parametrize("token", ["", "x" * 257, "line\nbreak", "\0"])
def test_an_invalid_token_is_refused(token):
    with pytest.raises(LimitExceeded, match="a token must be 1 to 256"):
        check_token(token)


def test_log_retains_input_for_fewer_recent_epochs_when_space_is_short():
    index = index_of(*[MarkRecord(epoch, 10 * epoch) for epoch in range(1, MARKS_KEPT)])
    assert index.deletable() == 0
    assert index.deletable(keep=1) == 10 * (MARKS_KEPT - 1) + 1
    assert index.deletable(keep=3) == 10 * (MARKS_KEPT - 3) + 1
    index.apply(1_000, MarkRecord(MARKS_KEPT, 10 * MARKS_KEPT))
    assert index.deletable() == 11
    index.apply(1_001, MarkRecord(MARKS_KEPT + 1, 10 * (MARKS_KEPT + 1)))
    assert index.deletable() == 21
    assert InputIndex().deletable(keep=1) == 0


def test_input_after_a_savepoint_is_kept_while_it_is_complete():
    index = index_of(*[MarkRecord(epoch, 10 * epoch) for epoch in range(1, 4 * MARKS_KEPT)])
    newest = 10 * (3 * MARKS_KEPT) + 1
    assert index.deletable(first=1) == newest, "nobody has said yet which epochs are savepoints"
    index.keep([7, 9, 1_000])
    assert index.deletable(first=1) == index.deletable(first=71) == 71
    assert index.deletable(first=72) == 91
    assert index.deletable(first=92) == index.deletable() == newest
    assert index.deletable(keep=3, first=1) == 71
    for epoch in range(4 * MARKS_KEPT, 6 * MARKS_KEPT):
        index.apply(epoch, MarkRecord(epoch, 10 * epoch))
    assert index.deletable(first=1) == 71
    index.keep([9])
    assert index.deletable(first=1) == 91
    index.keep([])
    assert index.deletable(first=1) == index.deletable() == 10 * (5 * MARKS_KEPT) + 1


def test_reopened_log_knows_savepoint_positions_before_the_coordinator_lists_them():
    index = index_of(*[MarkRecord(epoch, 10 * epoch) for epoch in range(1, 4 * MARKS_KEPT)])
    index.apply(1_000, MarkRecord(4 * MARKS_KEPT, 10 * 4 * MARKS_KEPT))
    index.keep([7])
    assert index.deletable(first=1) == 71


def test_epoch_cut_during_replay_keeps_the_input_after_it():
    index = index_of(MarkRecord(1, 50), MarkRecord(2, 90), MarkRecord(3, 60))
    assert index.deletable(keep=2) == 61
    assert index.deletable(keep=1) == 61


def test_newest_tokens_of_deleted_input_are_kept_up_to_a_limit():
    index = index_of(*[taken(f"t{number}") for number in range(10)], tokens_kept=3)
    carried = index.carried(9)
    assert [position for _, _, position in carried.tokens] == [6, 7, 8]
    assert index.tokens == 5
    again = InputIndex()
    again.apply(20, carried)
    assert looked_up(again, "t7").position == 8
    assert looked_up(again, "t9") is None


def test_inputs_that_are_lost_can_come_again_under_their_tokens():
    index = index_of(taken("a"), taken("b"), taken("c"))
    index.forget(2, 3)
    assert looked_up(index, "a") is not None
    assert looked_up(index, "b") is None
    assert looked_up(index, "c") is not None


def test_a_restore_to_an_epoch_before_a_membership_replays_from_where_it_began():
    index = index_of(JoinRecord(0, 0), taken("a"), JoinRecord(5, 2), taken("b"), JoinRecord(9, 4))
    assert index.position_at(0, 99) == 0
    assert index.position_at(5, 99) == 2
    assert index.position_at(6, 99) == 4
    assert index.position_at(10, 99) == 99


def test_records_are_append_only_for_older_readers():
    longer = msgspec.msgpack.encode(["mark", 3, 9, "later"])
    assert decode_records(b"\x91" + longer, "here") == [MarkRecord(3, 9)]
    assert decode_records(b"\x91" + msgspec.msgpack.encode(["join", 2, 4]), "here") == [JoinRecord(2, 4, 0)]


AGAIN = Ancestry(incarnation=4, through=((3, 8), (1, 5)))
"""Incarnation 2 has not happened, of the first the epochs up to 5, of the third those up to 8."""


@pytest.mark.parametrize(
    ("joins", "position"),
    [
        ((), 99),
        (((1, 0, 0),), 99),
        (((1, 5, 10),), 10),
        (((1, 0, 0), (1, 6, 10)), 10),
        (((1, 0, 0), (2, 6, 10), (2, 7, 20)), 10),
        (((2, 6, 10), (3, 7, 20)), 99),
        (((2, 6, 10), (3, 7, 20), (3, 8, 30)), 30),
        (((2, 6, 10), (4, 9, 30)), 99),
        (((0, 6, 10), (2, 6, 20)), 20),
        (((0, 0, 10),), 99),
    ],
    ids=[
        "never a member",
        "it left before the cut",
        "it came after the cut",
        "it left and came again after the cut",
        "twice in what has not happened",
        "what had not happened came again later, and counts",
        "what came again counts, and the membership after it does not",
        "it was in this incarnation before",
        "an older build did not say in which",
        "an older build alone",
    ],
)
def test_a_member_that_restarts_replays_what_rollbacks_have_undone_and_nothing_else(joins, position):
    index = index_of(*[JoinRecord(epoch, at, incarnation) for incarnation, epoch, at in joins])
    assert index.position_since(AGAIN, 99) == position


@pytest.mark.parametrize(
    ("cuts", "joins", "position"),
    [
        ({8: 40}, ((1, 0, 0),), 40),
        ({8: 40, 9: 50}, ((3, 6, 30),), 40),
        ({5: 40}, ((1, 0, 0), (2, 6, 50), (2, 7, 60)), 40),
        ({5: 40}, ((1, 0, 0), (3, 6, 50)), 99),
        ({5: 40}, ((1, 0, 0), (3, 8, 50)), 40),
        ({5: 40}, ((1, 0, 0), (4, 8, 50)), 99),
        ({7: 40}, ((3, 6, 30),), 99),
        ({8: 40}, (), 40),
    ],
    ids=[
        "the epoch that all went back to holds it",
        "and so does one that was given up, or never committed",
        "an older one does, and later memberships have not happened",
        "an older one does, and a later membership counts",
        "an older one does, and a later membership came after the cut",
        "it was in this incarnation since",
        "it left after an epoch and before the cut",
        "how it came has been deleted",
    ],
)
def test_a_participant_that_has_no_agents_knows_by_itself_where_an_epoch_was_cut(cuts, joins, position):
    records = [JoinRecord(epoch, at, incarnation) for incarnation, epoch, at in joins]
    index = index_of(*records, *[TokensRecord((), cut) for cut in cuts.items()])
    assert index.position_since(AGAIN, 99) == position


def test_newest_cuts_are_kept_up_to_a_limit():
    index = index_of(JoinRecord(0, 0, 1), *[TokensRecord((), (epoch, epoch)) for epoch in range(1, CUTS_KEPT + 2)])
    newest = CUTS_KEPT + 1
    assert index.position_since(Ancestry(incarnation=2, through=((1, newest),)), 9_999) == newest
    assert index.position_since(Ancestry(incarnation=2, through=((1, 2),)), 9_999) == 2
    assert index.position_since(Ancestry(incarnation=2, through=((1, 1),)), 9_999) == 9_999


def test_a_membership_is_noted_for_each_incarnation():
    index = index_of(JoinRecord(0, 3, 1))
    assert index.joined_from(3, 1)
    assert not index.joined_from(4, 1)
    assert not index.joined_from(3, 2)
    assert index_of(JoinRecord(0, 3)).joined_from(3, 2), "an older build's may be of any"


def test_old_records_do_not_revive_the_receipt_of_input_that_a_later_restore_skipped():
    old_records = [taken("kept"), taken("skipped")]
    restarted = InputIndex()
    restarted.load(index_of(*old_records, TokensRecord((), lost=(2, 3))).state())
    logged = restarted.read_receipts(enumerate(old_records, 1), before=3)
    assert looked_up(logged, "kept").position == 1
    assert looked_up(logged, "skipped") is None
