"""The group commit: what shares a sync, in which order the parts are written, and who learns of a failure."""

import asyncio
import errno
from contextlib import nullcontext

import pytest

from participant.logs.parts import WriterId
from participant.runtime.persistence.disk import log as disk_log
from participant.runtime.persistence.disk.log import Log
from participant.runtime.persistence.disk.log_files import LogFiles, LogPoisoned
from protocol.errors import StoreError
from tests.support.fakes.logs_world import EFFECTS, IDENTITY, INPUTS, disk, found_in, record
from tests.support.waiting import until


@pytest.fixture
def files():
    return disk()


@pytest.fixture
async def log(files):
    log = Log(LogFiles(files, IDENTITY))
    await log.begin(WriterId(1, 1))
    await log.turns.wait_durable(log.turns.append(record(1)))
    yield log
    await log.close()


async def test_log_parts_share_one_sync_and_are_numbered_separately(log, files):
    reached = []
    log.turns.on_durable = reached.append
    numbers = [part.append(record(7)) for part in (log.inputs, log.effects, log.turns, log.inputs)]
    await log.effects.wait_durable()
    assert numbers == [1, 1, 2, 2]
    assert reached == [2]
    assert log.inputs.durable == 2
    assert log.syncs == 2
    files.lose_power()
    assert found_in(files, part=INPUTS) == [7, 7]
    assert found_in(files) == [1, 7]
    assert found_in(files, part=EFFECTS) == [7]


async def test_work_that_is_ready_joins_the_sync(log):
    log.inputs.append(record(1))
    for _ in range(5):
        await asyncio.sleep(0)
    await log.turns.wait_durable(log.turns.append(record(2)))
    assert log.syncs == 2


@pytest.mark.parametrize(("has_turns", "syncs"), [(True, 1), (False, 2)])
async def test_a_large_input_batch_delays_its_sync_only_if_turns_are_logged(log, has_turns, syncs):
    log.has_turns = has_turns
    log.inputs.append(*map(record, range(64)))
    for _ in range(5):
        await asyncio.sleep(0)
    await log.turns.wait_durable(log.turns.append(record(2)))
    assert log.syncs == 1 + syncs


async def test_a_long_queue_is_written_in_order_and_what_came_together_stays_together(log, monkeypatch):
    monkeypatch.setattr(disk_log, "LOG_BATCH_TARGET_BYTES", 1000)
    states = []
    log.inputs.on_durable = log.turns.on_durable = lambda _: states.append((log.inputs.durable, log.turns.durable))
    log.inputs.append(record(1, 600))
    log.turns.append(record(2, 600), record(3, 600))
    await log.inputs.wait_durable(log.inputs.append(record(2, 600)))
    assert states == [(1, 1), (1, 3), (2, 3)]


async def test_a_written_record_outlives_the_process_and_shares_the_next_sync(log, files, monkeypatch):
    monkeypatch.setattr(disk_log, "LOG_UNSYNCED_SECONDS", 3600)
    await log.effects.wait_written(log.effects.append(record(5), start=False))
    assert found_in(files, part=EFFECTS) == [5]
    assert log.effects.durable == 0
    assert log.syncs == 1
    await log.turns.wait_durable(log.turns.append(record(2)))
    assert log.effects.durable == 1
    assert log.syncs == 2


async def test_only_a_short_record_is_written_without_the_thread_and_never_ahead_of_others(log, files, monkeypatch):
    monkeypatch.setattr(disk_log, "LOG_UNSYNCED_SECONDS", 3600)
    writes = []
    write = log.home.write
    monkeypatch.setattr(log.home, "write", lambda runs, sync: (writes.append(sync), write(runs, sync=sync)))
    await log.effects.wait_written(log.effects.append(record(1), start=False))
    assert writes == []
    await log.effects.wait_written(log.effects.append(record(2, 20_000), start=False))
    assert writes == [False]
    log.effects.append(record(3))
    await log.effects.wait_written(log.effects.append(record(4), start=False))
    assert writes == [False, True]
    assert found_in(files, part=EFFECTS) == [1, 2, 3, 4]


@pytest.mark.parametrize("may_wait", [True, False])
async def test_a_write_that_fails_on_the_event_loop_is_dealt_with_by_the_thread(log, files, may_wait):
    files.space.may_wait = may_wait
    files.space.pause_seconds = 0
    await log.effects.wait_written(log.effects.append(record(1), start=False))
    files.fail_next_append = errno.ENOSPC
    with nullcontext() if may_wait else pytest.raises(LogPoisoned, match="ENOSPC"):
        await log.effects.wait_written(log.effects.append(record(2), start=False))
    assert found_in(files, part=EFFECTS) == [1, 2][: 1 + may_wait]


async def test_a_written_record_becomes_durable_although_nothing_follows(log, files):
    await log.effects.wait_written(log.effects.append(record(5), start=False))
    await until(lambda: log.effects.durable == 1)
    files.lose_power()
    assert found_in(files, part=EFFECTS) == [5]


async def test_holding_one_log_part_does_not_block_the_others(log, files):
    log.turns.hold()
    beginning = log.turns.reset_with([record(2)])
    last = log.turns.append(record(3))
    await log.inputs.wait_durable(log.inputs.append(record(1)))
    assert found_in(files) == [1]
    log.turns.release(beginning)
    await log.wait_idle()
    assert found_in(files) == [2]
    log.turns.release()
    await log.turns.wait_durable(last)
    assert found_in(files) == [2, 3]


async def test_a_failure_reaches_all_waiters_and_each_part_once(log, files):
    failures = []
    log.inputs.on_failure = log.turns.on_failure = failures.append
    files.fail_next_sync = errno.EIO
    waits = [part.wait_durable(part.append(record(2))) for part in (log.turns, log.effects)]
    assert [type(result) for result in await asyncio.gather(*waits, return_exceptions=True)] == [LogPoisoned] * 2
    with pytest.raises(LogPoisoned):
        log.inputs.append(record(3))
    with pytest.raises(LogPoisoned):
        await log.turns.wait_durable()
    with pytest.raises(LogPoisoned):
        await log.turns.drop(9)
    assert len(failures) == 2
    assert log.turns.durable == 1
    assert found_in(files) == [1]


async def test_closing_writes_what_waits(log, files):
    log.effects.append(record(1), start=False)
    await log.close()
    files.lose_power()
    assert found_in(files, part=EFFECTS) == [1]
    with pytest.raises(StoreError, match="closed"):
        log.turns.append(record(2))
