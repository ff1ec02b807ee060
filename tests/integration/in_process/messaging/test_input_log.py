"""The input log on real files: acknowledged is durable, a token is taken once, a rollback brings back what came after
it.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import shutil

import msgspec
import pytest

from participant.logs.inputs import InputsMissing, digests_as_sent
from participant.logs.recovery import LogIdentity
from participant.logs.segment import CorruptLog
from participant.runtime.api.ingress import input_compaction, input_receipts, input_records
from participant.runtime.api.ingress.input_log import InputLog
from participant.runtime.persistence.disk.folder import LocalFolder, WriterId
from participant.runtime.persistence.disk.log import Log
from participant.runtime.persistence.disk.log_files import log_files_in
from protocol.errors import FencedError, Overloaded, RecoveryError, Refused, StoreError
from protocol.ids import AgentId, MessageId
from protocol.limits import KIB
from protocol.restore.ancestry import Ancestry
from tests.integration.in_process.messaging.input_log_rig import Desk, _until_deleted, closed, joined


async def test_inputs_enter_in_the_order_of_their_positions_and_are_durable_when_acknowledged(tmp_path):
    desk = await joined(tmp_path)
    taken = await asyncio.gather(*(desk.add(number) for number in range(50)))
    assert [entry.position for entry in taken] == list(range(2, 52)), "record 1 says who joined"
    assert desk.entered == list(range(50))
    assert desk.input_log.position == 51
    assert desk.input_log.statistics()["inputs_syncs"] < 10, "group commit"
    image = tmp_path / "image"
    shutil.copytree(tmp_path / "p1", image / "p1")
    async with Desk(image) as again:
        assert await again.restore(WriterId(2, 9), epoch=0, position=1) == 50
        assert again.entered == list(range(50))
        assert again.ids == desk.ids
    await closed(desk)


async def test_a_crash_at_every_byte_of_the_log_loses_nothing_that_was_acknowledged(tmp_path):
    desk = await joined(tmp_path)
    (name,) = os.listdir(tmp_path / "p1" / "log")
    path = tmp_path / "p1" / "log" / name
    sizes: list[tuple[int, int]] = [(path.stat().st_size, 0)]
    for number in range(3):
        await desk.add(number, token=f"t{number}")
        sizes.append((path.stat().st_size, number + 1))
    await closed(desk)
    for length in range(sizes[0][0], sizes[-1][0] + 1):
        there = tmp_path / "there"
        shutil.rmtree(there, ignore_errors=True)
        shutil.copytree(tmp_path / "p1", there / "p1")
        os.truncate(there / "p1" / "log" / name, length)
        whole = max(count for size, count in sizes if size <= length)
        async with Desk(there) as again:
            assert await again.restore(WriterId(2, 9), epoch=0, position=1) == whole
            assert again.entered == list(range(whole))
            for number in range(3):
                taken = await again.add(number, token=f"t{number}")
                assert taken.duplicate == (number < whole)
            assert again.entered == [0, 1, 2]


async def test_a_token_is_accepted_once_even_from_concurrent_callers(tmp_path):
    desk = await joined(tmp_path)
    first, second = await asyncio.gather(desk.add(1, token="t"), desk.add(1, token="t"))
    third = await desk.add(1, token="t")
    assert first.duplicate is False
    assert second.duplicate is True
    assert third.duplicate is True
    assert first.id == second.id == third.id
    assert first.position == third.position
    assert desk.entered == [1]
    assert desk.input_log.statistics()["inputs_duplicates"] == 2
    await closed(desk)


async def test_a_token_is_known_by_the_digest_of_an_earlier_version(tmp_path):
    asked = []

    def digests(*message, old):
        asked.append(old)
        return (b"n" * 16, *digests_as_sent(*message, old=old))[: 1 + old]

    desk = await joined(tmp_path)
    await desk.add(1, token="t")
    await closed(desk)
    desk = await joined(tmp_path, session=2, digests=digests)
    assert [(await desk.add(1, token=token)).duplicate for token in "tu"] == [True, False]
    assert asked == [True, False], "a new token needs only the new digest"
    await closed(desk)


async def test_token_reused_with_other_content_is_rejected(tmp_path):
    desk = await joined(tmp_path)
    await desk.add(1, token="t")
    with pytest.raises(Refused, match="already used with another") as error:
        await desk.add(2, token="t")
    assert error.value.code == "token-conflict"
    with pytest.raises(Refused):
        await desk.input_log.add(AgentId("shop/other"), "order", 1, msgspec.msgpack.encode(1), token="t")
    assert desk.entered == [1]
    await closed(desk)


async def test_tokens_are_known_after_a_restart_and_after_a_rollback(tmp_path):
    desk = await joined(tmp_path)
    taken = await desk.add(1, token="t")
    await closed(desk)
    async with Desk(tmp_path) as again:
        await again.restore(WriterId(2, 3), epoch=0, position=0)
        assert again.entered == [1]
        repeated = await again.add(1, token="t")
        assert repeated.duplicate is True
        assert repeated.id == taken.id
        assert again.entered == [1]


async def test_a_rollback_in_the_same_process_replays_the_input_after_the_cut(tmp_path):
    desk = await joined(tmp_path)
    await desk.add("before")
    desk.input_log.cut(1)
    position = desk.input_log.position
    await desk.add("after")
    desk.input_log.committed(1)
    desk.entered.clear()
    assert await desk.restore(WriterId(2, 1), epoch=1, position=position) == 1
    assert desk.entered == ["after"]
    await desk.add("later")
    assert desk.entered == ["after", "later"]
    # And once more, from the same epoch: the order is the same.
    desk.entered.clear()
    await desk.restore(WriterId(3, 1), epoch=1, position=position)
    assert desk.entered == ["after", "later"]
    await closed(desk)


async def test_input_during_a_restore_is_queued_behind_replayed_input(tmp_path):
    desk = await joined(tmp_path)
    for number in range(3):
        await desk.add(number)
    restoring = asyncio.ensure_future(desk.restore(WriterId(2, 1), epoch=0, position=1))
    await asyncio.sleep(0)
    adding = [asyncio.ensure_future(desk.add(f"new {number}")) for number in range(3)]
    desk.entered.clear()
    await asyncio.gather(restoring, *adding)
    assert desk.entered == [0, 1, 2, "new 0", "new 1", "new 2"]
    await closed(desk)


async def test_a_cut_during_replay_holds_exactly_the_delivered_input(tmp_path):
    desk = await joined(tmp_path)
    await asyncio.gather(*(desk.add(number) for number in range(900)))
    cuts = []

    def cut() -> None:
        desk.input_log.cut(1)
        cuts.append((desk.input_log.position, list(desk.entered)))

    desk.entered.clear()
    restoring = asyncio.ensure_future(desk.restore(WriterId(2, 1), epoch=0, position=1))
    while not restoring.done():
        asyncio.get_running_loop().call_soon(cut)
        await asyncio.sleep(0)
    in_the_middle = [(position, seen) for position, seen in cuts if 0 < len(seen) < 900]
    assert in_the_middle
    for session, (position, seen) in enumerate(in_the_middle[-2:], 3):
        desk.entered.clear()
        await desk.restore(WriterId(session, 1), epoch=1, position=position)
        assert [*seen, *desk.entered] == list(range(900))
    await closed(desk)


async def test_an_input_that_waits_for_the_disk_when_a_rollback_begins_enters_once(tmp_path):
    desk = await joined(tmp_path)
    adding = [asyncio.ensure_future(desk.add(number)) for number in range(20)]
    await asyncio.sleep(0)
    await desk.restore(WriterId(2, 1), epoch=0, position=1)
    await asyncio.gather(*adding)
    assert desk.entered[-20:] == list(range(20))
    assert desk.input_log.position == 21
    await closed(desk)


async def test_a_newer_restore_supersedes_an_older_one(tmp_path):
    desk = await joined(tmp_path)
    await desk.add(1)
    older = asyncio.ensure_future(desk.restore(WriterId(2, 1), epoch=0, position=1))
    await asyncio.sleep(0)
    newer = asyncio.ensure_future(desk.restore(WriterId(3, 1), epoch=0, position=1))
    with pytest.raises(RecoveryError, match="a newer incarnation has superseded this restore"):
        await older
    await newer
    assert desk.entered == [1, 1]
    await closed(desk)


async def test_cut_right_after_entering_an_incarnation_has_the_epochs_input_position(tmp_path):
    """Else its epoch would claim inputs that have not entered again yet."""
    desk = await joined(tmp_path)
    desk.input_log.cut(1)
    position = desk.input_log.position
    await desk.add("after")
    ticket = desk.input_log.hold(epoch=1, position=position)
    desk.input_log.cut(2)
    assert desk.input_log.position == position
    await desk.input_log.restore(WriterId(2, 1), ticket)
    desk.input_log.cut(3)
    assert desk.input_log.position > position
    await closed(desk)


async def test_fresh_member_replays_no_input_of_earlier_memberships(
    tmp_path,
):
    desk = await joined(tmp_path)
    await desk.add("first membership")
    await closed(desk)
    second = await joined(tmp_path, session=2, newest_epoch=5)
    assert second.entered == []
    await second.add("second membership")
    second.entered.clear()
    await second.restore(WriterId(2, 2), epoch=4, position=None)
    assert second.entered == ["second membership"]
    second.entered.clear()
    await second.restore(WriterId(3, 2), epoch=0, position=None)
    assert second.entered == ["first membership", "second membership"]
    second.entered.clear()
    await second.restore(WriterId(4, 2), epoch=6, position=None)
    assert second.entered == []
    await closed(second)


async def test_a_member_that_joined_in_a_rollback_replays_its_input_in_the_next_one(tmp_path):
    """It was never a joiner: no cut of the epoch names it, and its own log has to tell where it began."""
    async with Desk(tmp_path) as first:
        assert await first.restore(WriterId(2, 1), epoch=0, position=None) == 0
        await first.add("a", token="ta")
        assert await first.restore(WriterId(3, 1), epoch=0, position=None) == 1
        await first.add("b", token="tb")
    async with Desk(tmp_path) as second:
        assert await second.restore(WriterId(4, 2), epoch=0, position=None) == 2
        assert second.entered == ["a", "b"]
        assert (await second.add("a", token="ta")).duplicate


async def test_overlapping_process_recovers_input_acknowledged_by_its_predecessor(tmp_path):
    before = await joined(tmp_path)
    async with Desk(tmp_path) as after:
        await before.add("late", token="t")
        life = WriterId(2, 2)
        after.input_log._records._folder.take_over(life)
        await after.input_log.take_over()
        assert await after.restore(life, epoch=0, position=1) == 1
        assert after.entered == ["late"]
        assert (await after.add("late", token="t")).duplicate
    with pytest.raises(FencedError):
        await before.add("too late")
    await closed(before)


async def test_a_lost_disk_never_gives_the_same_position_twice(tmp_path):
    desk = Desk(tmp_path)
    await desk.input_log.open()
    assert await desk.restore(WriterId(2, 7), epoch=3, position=500) == 0
    taken = await desk.add("new")
    assert taken.position > 500
    await closed(desk)
    async with Desk(tmp_path) as again:
        await again.restore(WriterId(3, 7), epoch=3, position=500)
        assert again.entered == ["new"]


async def test_a_process_that_was_replaced_acknowledges_nothing_any_more(tmp_path):
    zombie = await joined(tmp_path)
    await zombie.add(1)
    successor = Desk(tmp_path)
    await successor.input_log.open()
    await successor.restore(WriterId(2, 2), epoch=0, position=1)
    with pytest.raises(FencedError):
        await zombie.add(2)
    assert zombie.entered == [1]
    assert isinstance(zombie.failures[0], FencedError)
    await successor.add(3)
    assert successor.entered == [1, 3]
    with pytest.raises(FencedError):
        await zombie.restore(WriterId(1, 1), epoch=0, position=1)
    await closed(zombie)
    await closed(successor)


async def test_a_failed_sync_is_reported_to_the_client_and_stops_the_log(tmp_path, monkeypatch):
    desk = await joined(tmp_path)
    real = os.fdatasync

    def failing(descriptor: int) -> None:
        monkeypatch.setattr(os, "fdatasync", real)
        raise OSError(5, "Input/output error")

    monkeypatch.setattr(os, "fdatasync", failing)
    with pytest.raises(StoreError, match="EIO"):
        await desk.add(1)
    with pytest.raises(StoreError):
        await desk.add(2)
    assert desk.entered == []
    assert len(desk.failures) == 1
    await closed(desk)


async def test_a_full_log_refuses_input_until_epochs_commit(tmp_path):
    desk = await joined(tmp_path, bytes_max=1024 * KIB)
    blob = b"x" * (40 * KIB)
    added = itertools.count()

    async def add_for_ever() -> None:
        while True:
            await desk.add(blob, token=f"t{next(added)}")

    with pytest.raises(Overloaded, match="no committed epoch has"):
        await add_for_ever()
    added = next(added) - 1
    assert 20 <= added <= 26
    assert not desk.failures
    desk.input_log.cut(1)
    desk.input_log.committed(1)
    await _until_deleted(desk)
    await desk.add(blob)
    assert desk.input_log.statistics()["inputs_log_bytes"] < 512 * KIB
    # What left is still known by its token.
    assert (await desk.add(blob, token="t0")).duplicate
    await closed(desk)
    async with Desk(tmp_path, bytes_max=1024 * KIB) as again:
        await again.restore(WriterId(2, 2), epoch=1, position=added + 1)
        assert (await again.add(blob, token="t1")).duplicate
        assert len(again.entered) == 1


async def test_a_log_stays_bounded_over_a_thousand_epochs(tmp_path):
    desk = await joined(tmp_path, bytes_max=1024 * KIB)
    blob = b"x" * (16 * KIB)
    most = 0
    for epoch in range(1, 301):
        await desk.add(blob, token=f"t{epoch}")
        desk.input_log.cut(epoch)
        desk.input_log.committed(epoch)
        await _until_deleted(desk)
        most = max(most, desk.input_log.statistics()["inputs_log_bytes"])
    assert most < 700 * KIB
    files = os.listdir(tmp_path / "p1" / "log")
    assert sum((tmp_path / "p1" / "log" / name).stat().st_size for name in files) < 700 * KIB
    await closed(desk)


async def test_restore_past_deleted_input_is_refused_unless_allowed(tmp_path):
    desk = await joined(tmp_path, bytes_max=1024 * KIB)
    blob = b"x" * (40 * KIB)
    desk.input_log.cut(1)
    first = desk.input_log.position
    for number in range(18):
        await desk.add(blob, token=f"t{number}")
    for epoch in (2, 3, 4):
        desk.input_log.cut(epoch)
        desk.input_log.committed(epoch)
        await _until_deleted(desk)
    await desk.add("newest")
    desk.entered.clear()
    with pytest.raises(InputsMissing, match="deleted after later epochs committed") as error:
        await desk.input_log.check(epoch=1, position=first, ancestry=None)
    assert error.value.wanted == first + 1
    desk.input_log.allow_lost = True
    await desk.input_log.check(epoch=1, position=first, ancestry=None)
    await desk.input_log.check(epoch=2, position=desk.input_log.position, ancestry=None)
    count = await desk.restore(WriterId(3, 1), epoch=1, position=first)
    assert count >= 1
    assert desk.entered[-1] == "newest"
    # A client that never heard, or hears of the loss, sends it again: it is taken.
    assert not (await desk.add(blob, token="t0")).duplicate
    await closed(desk)


async def test_savepoint_stays_restorable_and_never_causes_input_to_be_refused(tmp_path):
    desk = await joined(tmp_path, bytes_max=1024 * KIB)
    blob = b"x" * (3 * KIB)
    cut = {}
    for epoch in range(1, 120):
        desk.input_log.cut(epoch)
        cut[epoch] = desk.input_log.position
        await desk.add([epoch, blob], token=f"t{epoch}")
        desk.input_log.retain([3])
        desk.input_log.committed(epoch)
        await _until_deleted(desk)
    await desk.input_log.check(epoch=3, position=cut[3], ancestry=None)
    assert not list(desk.input_log.alerts())
    await closed(desk)

    again = Desk(tmp_path, bytes_max=1024 * KIB)
    await again.input_log.open()
    assert await again.restore(WriterId(2, 2), epoch=3, position=cut[3]) == 117
    assert [value[0] for value in again.entered] == list(range(3, 120))
    blob = b"x" * (40 * KIB)
    alerts = []
    for epoch in range(120, 150):
        alerts += again.input_log.alerts()
        again.input_log.cut(epoch)
        await again.add([epoch, blob])
        again.input_log.retain([3])
        again.input_log.committed(epoch)
        await _until_deleted(again)
    with pytest.raises(InputsMissing):
        await again.input_log.check(epoch=3, position=cut[3], ancestry=None)
    assert alerts[0].detail == "epoch 3 will soon lose its later input"
    assert alerts[-1].detail == "epoch 3 has lost its later input"
    again.input_log.retain([])
    assert not list(again.input_log.alerts())
    assert again.input_log.statistics()["inputs_log_bytes"] < 700 * KIB
    await closed(again)


async def test_a_resumed_process_records_a_missing_membership_start(tmp_path):
    """It died before it could; a rollback to an epoch without it brings back all that came from there on, entered or
    not.
    """
    desk = await joined(tmp_path)
    for number in range(7):
        await desk.add(number)
    await closed(desk)
    async with Desk(tmp_path) as later:
        ticket = later.input_log.hold(epoch=0, position=8, began=5)
        assert await later.input_log.restore(WriterId(1, 2), ticket, newest_epoch=4) == 0
        await later.add(7)
    async with Desk(tmp_path) as again:
        assert await again.restore(WriterId(2, 3), epoch=4, position=None) == 4
        assert again.entered == [4, 5, 6, 7]
    async with Desk(tmp_path) as once_more:  # noted already: not noted again
        end = once_more.input_log._log.next
        await once_more.input_log.restore(WriterId(2, 4), once_more.input_log.hold(epoch=4, position=8, began=5))
        assert once_more.input_log._log.next == end


async def test_a_participant_that_dies_just_after_joining_without_agents_keeps_its_input(tmp_path):
    async with await joined(tmp_path, newest_epoch=3) as desk:
        await desk.add("a", token="a")
    back = Ancestry(incarnation=2, through=((1, 3),))

    async def dies(*_):
        raise RecoveryError("killed")

    async with Desk(tmp_path, relays=True) as first:
        first.input_log._reappend_undelivered = dies
        with pytest.raises(RecoveryError, match="killed"):
            await first.input_log.restore(
                WriterId(2, 2), first.input_log.hold(epoch=None, ancestry=back), newest_epoch=3
            )
    async with Desk(tmp_path, relays=True) as second:
        await second.input_log.restore(WriterId(2, 3), second.input_log.hold(epoch=None, ancestry=back), newest_epoch=4)
        assert second.entered == ["a"]


async def test_a_participant_absent_from_a_rollback_replays_its_input_once(tmp_path):
    """It starts from scratch: what it had acknowledged has not happened. Later input belongs to this membership."""
    async with await joined(tmp_path, newest_epoch=3) as desk:
        await desk.add("a", token="a")
        await desk.add("b", token="b")
    back = Ancestry(incarnation=2, through=((1, 3),))
    async with Desk(tmp_path) as later:
        ticket = later.input_log.hold(epoch=None, ancestry=back)
        assert later.input_log.position == 0, "a cut may come before any of it has entered"
        assert await later.input_log.restore(WriterId(2, 2), ticket, newest_epoch=3) == 2
        await later.add("c")
        assert (await later.add("b", token="b")).duplicate
        assert later.entered == ["a", "b", "c"]
    async with Desk(tmp_path) as left:  # it had left gracefully, and comes again
        assert (
            await left.input_log.restore(WriterId(2, 3), left.input_log.hold(epoch=None, ancestry=back), newest_epoch=4)
            == 0
        )
        await left.add("d")
        assert left.entered == ["d"]
    for incarnation, ancestry, expected in (
        (3, Ancestry(incarnation=3, through=((2, 4), (1, 3))), ["d"]),
        (4, Ancestry(incarnation=4, through=((1, 3),)), ["a", "b", "c", "d"]),
        (5, Ancestry(incarnation=5, through=((4, 9), (1, 3))), []),
    ):
        async with Desk(tmp_path) as again:
            ticket = again.input_log.hold(epoch=None, ancestry=ancestry)
            await again.input_log.restore(WriterId(incarnation, 2 + incarnation), ticket, newest_epoch=5)
            assert again.entered == expected


@pytest.mark.parametrize("ancestry", [None, Ancestry(incarnation=2, through=((1, 5),))], ids=["unknown", "left before"])
async def test_a_member_that_starts_fresh_replays_nothing_of_a_valid_earlier_membership(tmp_path, ancestry):
    async with await joined(tmp_path, newest_epoch=3) as desk:
        await desk.add("a")
    async with Desk(tmp_path) as later:
        ticket = later.input_log.hold(epoch=None, ancestry=ancestry)
        assert await later.input_log.restore(WriterId(2, 2), ticket, newest_epoch=5) == 0
        assert later.entered == []


async def test_epoch_cut_is_recorded_during_input_replay(tmp_path):
    """Else nothing commits for as long as it takes: there may be a million of it."""
    async with await joined(tmp_path) as desk:
        await desk.add("a")
    async with Desk(tmp_path) as again:
        comes = asyncio.Event()
        replay = again.input_log._replay

        async def held(ticket: int) -> int:
            await comes.wait()
            return await replay(ticket)

        again.input_log._replay = held
        ticket = again.input_log.hold(epoch=0, position=0)
        restoring = asyncio.ensure_future(again.input_log.restore(WriterId(2, 2), ticket))
        again.input_log.cut(1)
        await asyncio.wait_for(again.input_log.wait_cut_durable(1), 20)
        assert again.entered == []
        comes.set()
        assert await restoring == 1
    async with Desk(tmp_path) as later:
        ticket = later.input_log.hold(epoch=None, ancestry=Ancestry(incarnation=3, through=((2, 1),)))
        assert await later.input_log.restore(WriterId(3, 3), ticket, newest_epoch=1) == 1
        assert later.entered == ["a"], "behind that cut"


async def test_a_cut_is_written_once_beside_the_upload_unless_epochs_fail(tmp_path):
    async with await joined(tmp_path) as desk:
        log = desk.input_log
        before = log._log.next
        log.cut(1)
        assert log._log.next == before + 1
        await log.wait_cut_durable(1)
        log.dropped(1)
        log.cut(2)
        assert log._log.durable == before
        assert log._log.next == before + 1
        await log.wait_cut_durable(2)
        assert log._log.durable == before + 1


async def test_an_epochs_cut_is_recorded_only_while_the_epoch_is_open(tmp_path):
    async with await joined(tmp_path) as desk:
        await desk.add("a")
        desk.input_log.cut(1)
        desk.input_log.cut(2)
        await desk.input_log.wait_cut_durable(1)
        desk.input_log.dropped(2)
        with pytest.raises(RecoveryError, match="epoch 2 is over"):
            await desk.input_log.wait_cut_durable(2)
        await desk.add("b")
    async with Desk(tmp_path) as again:
        ticket = again.input_log.hold(epoch=None, ancestry=Ancestry(incarnation=2, through=((1, 1),)))
        again.input_log.cut(3)
        noting = asyncio.ensure_future(again.input_log.wait_cut_durable(3))
        await asyncio.sleep(0)
        assert not noting.done(), "whose log it is is not known yet"
        assert await again.input_log.restore(WriterId(2, 2), ticket, newest_epoch=2) == 1
        await noting
        assert again.entered == ["b"]
    with pytest.raises(RecoveryError):
        await again.input_log.wait_cut_durable(3)


async def test_a_participant_that_missed_a_rollback_replays_its_input_in_the_next_one(tmp_path):
    """The next one goes to an epoch that is newer than its membership, and in which it never was."""
    async with await joined(tmp_path, newest_epoch=3) as desk:
        await desk.add("a")
    ancestry = Ancestry(incarnation=3, through=((2, 6), (1, 3)))
    async with Desk(tmp_path) as later:
        await later.input_log.check(epoch=6, position=None, ancestry=ancestry)
        ticket = later.input_log.hold(epoch=6, position=None, ancestry=ancestry)
        assert await later.input_log.restore(WriterId(3, 2), ticket, newest_epoch=7) == 1
        assert later.entered == ["a"]


async def test_input_waits_for_membership_and_ends_with_the_participant(tmp_path):
    desk = Desk(tmp_path)
    await desk.input_log.open()
    adding = asyncio.ensure_future(desk.add(1))
    await asyncio.sleep(0.01)
    assert not adding.done()
    await desk.input_log.restore(WriterId(1, 1), desk.input_log.hold(epoch=None), newest_epoch=0)
    await adding
    await closed(desk)
    late = Desk(tmp_path)
    await late.input_log.open()
    adding = asyncio.ensure_future(late.add(2))
    await asyncio.sleep(0)
    await closed(late)
    with pytest.raises(Refused, match="has ended"):
        await adding


async def test_another_clusters_log_is_refused(tmp_path):
    desk = await joined(tmp_path)
    await desk.add(1)
    await closed(desk)
    folder = LocalFolder(tmp_path, "p1")
    other = InputLog(
        folder,
        Log(log_files_in(folder, LogIdentity("another", "p1"))),
        cluster="another",
        identity=lambda: "another",
        participant="p1",
        deliver=lambda *_: None,
        new_message_id=lambda: MessageId(bytes(16)),
        received_digest=lambda _: None,
        failed=lambda _: None,
    )
    with pytest.raises(StoreError, match="participant p1 in cluster shop"):
        await other.open()
    await other.close()


@pytest.mark.parametrize("forwarded", [False, True])
async def test_a_receipt_stays_if_its_key_came_back_with_a_moved_agent(tmp_path, forwarded):
    desk = await joined(tmp_path, replaces_receipt=lambda _: not forwarded)
    taken = await desk.add(1, token="t")
    desk.received[taken.id] = bytes(16)
    desk.input_log._receipts._recovered = desk.input_log._records.index.hashes()
    await desk.input_log._receipts.drop_recovered()
    assert desk.input_log.statistics()["inputs_tokens"] == int(forwarded)
    await closed(desk)


async def _commit(desk: Desk, epochs) -> None:
    for epoch in epochs:
        desk.input_log.cut(epoch)
        desk.input_log.committed(epoch)
        await _until_deleted(desk)


@pytest.fixture
def host_settings(monkeypatch):
    """A host with a small log, whose key table replaces every receipt."""
    monkeypatch.setattr(input_receipts, "RECENT_RECEIPTS", 1)
    monkeypatch.setattr(input_compaction, "LONG_BYTES", 0)
    return {"bytes_max": 1024 * KIB, "replaces_receipt": lambda _: True}


@pytest.mark.parametrize("size", [1, 40 * KIB], ids=["input kept", "input deleted"])
async def test_a_host_that_returns_without_its_key_table_recognizes_its_old_tokens(tmp_path, host_settings, size):
    desk = await joined(tmp_path, **host_settings)
    for start in (0, 18):
        for number in range(start, start + 18):
            await desk.add(bytes(size), token=f"t{number}")
        await _commit(desk, range(start + 1, start + 4))
    assert desk.input_log.statistics()["inputs_tokens"] == 1
    await closed(desk)

    desk = await joined(tmp_path, session=2)
    assert all([(await desk.add(bytes(size), token=f"t{number}")).duplicate for number in range(36)])
    await closed(desk)
    async with Desk(tmp_path) as restarted:
        await restarted.restore(WriterId(2, 3), epoch=30, position=desk.input_log.position)
        assert (await restarted.add(bytes(size), token="t0")).duplicate
        with pytest.raises(Refused, match="already used"):
            await restarted.add("other", token="t1")


@pytest.mark.parametrize("epochs", [0, 3, 6])
async def test_the_token_of_skipped_input_stays_free_after_a_restart(tmp_path, host_settings, epochs):
    desk = await joined(tmp_path, allow_lost=True, **host_settings)
    blob = bytes(40 * KIB)
    kept = await desk.add(blob, token="kept")
    for number in range(17):
        await desk.add(blob, token=f"t{number}")
    await _commit(desk, (2, 3, 4))
    await desk.restore(WriterId(1, 2), epoch=1, position=kept.position)
    for epoch in range(5, 5 + epochs):
        await desk.add(bytes(200 * KIB))
        await _commit(desk, (epoch,))
    await closed(desk)
    desk = await joined(tmp_path, session=3)
    assert (await desk.add(blob, token="kept")).duplicate
    assert not (await desk.add(blob, token="t0")).duplicate
    await closed(desk)


@pytest.mark.parametrize("is_host", [False, True])
async def test_old_receipts_do_not_fill_a_small_log(tmp_path, is_host):
    desk = await joined(tmp_path, bytes_max=256 * KIB, replaces_receipt=lambda _: is_host)
    for epoch in range(1, 70):
        await asyncio.gather(*(desk.add(0, token=f"{epoch}-{number}") for number in range(100)))
        await _commit(desk, (epoch,))
    assert desk.input_log.size < 192 * KIB
    await closed(desk)


async def test_damaged_old_records_prevent_neither_their_deletion_nor_a_join(
    tmp_path, host_settings, monkeypatch, caplog
):
    def read_damaged(*_):
        raise CorruptLog("the log", 0, "checksum mismatch")

    monkeypatch.setattr(input_records.InputIndex, "read_receipts", read_damaged)
    desk = await joined(tmp_path, **host_settings)
    for number in range(18):
        await desk.add(bytes(40 * KIB), token=f"t{number}")
    await _commit(desk, (1, 2, 3))
    assert desk.input_log.size < 200 * KIB
    await desk.input_log.restore(WriterId(1, 2), desk.input_log.hold(epoch=None))
    assert not (await desk.add(1, token="new")).duplicate
    assert caplog.text.count("Its old tokens are recognized only") == 2
    await closed(desk)
