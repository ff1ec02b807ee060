"""For how many syncs a caller waits, one after another: a call 1, with n steps n + 1, and through three processes 5."""

import pytest

from participant.effects.backend import MemoryEffects
from tests.integration.in_process.recovery.sync_counts import Disks, Work, syncs_for


@pytest.mark.parametrize("steps", [0, 1, 5])
async def test_a_call_waits_for_one_sync_and_one_more_for_each_step(tmp_path, monkeypatch, steps):
    assert await syncs_for(Work(steps), tmp_path, monkeypatch) == steps + 1
    assert Disks.steps == list(range(1, steps + 1)), "each begins after the sync of its claim"


async def test_a_reply_does_not_wait_for_the_sync_of_later_turns(tmp_path, monkeypatch):
    assert await syncs_for(Work(), tmp_path, monkeypatch, meanwhile=True) == 1


async def test_a_caller_who_finds_the_reply_waits_for_the_sync_of_its_turn(tmp_path, monkeypatch):
    assert await syncs_for(Work(1), tmp_path, monkeypatch, again=True) == 1


async def test_a_call_through_three_processes_waits_for_five_syncs(tmp_path, monkeypatch):
    assert await syncs_for(Work(then=("b", "c")), tmp_path, monkeypatch) == 5


async def test_a_step_in_another_ledger_begins_only_when_its_input_is_durable(tmp_path, monkeypatch):
    assert await syncs_for(Work(2), tmp_path, monkeypatch, effects=MemoryEffects()) == 2
    assert Disks.steps == [1, 1]
