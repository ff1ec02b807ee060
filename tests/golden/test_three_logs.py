"""A folder with the three logs of an earlier version is read as it is, and taken over at its first start."""

import asyncio
import os
import shutil
from contextlib import closing
from itertools import count

import pytest

from cleancut import Happened, Participant
from participant.logs.parts import PartName
from participant.logs.segment import CorruptLog
from participant.runtime.offline import folder_reader
from participant.runtime.persistence.disk.folder import LocalFolder
from protocol.errors import FencedError, StoreError
from simulations.world.storage.log_disk import ProcessDied
from tests.golden.three_logs import GOLDEN, own, take_over
from tests.golden.till import CHARGED, Sale, Till

__all__ = ["own"]  # Imported fixtures.


def records(own, parts=PartName):
    """By part: the number of the first record, and the bytes of all."""
    found = []
    for part in parts:
        batches = list(folder_reader._Records(own, part).batches())
        data = b"".join(batch.body[1 if batch.records_count < 16 else 3 :] for batch in batches)
        found.append((batches[0].first, data))
    return found


async def test_migration_keeps_tokens_turns_and_a_step_in_doubt(own):
    before = folder_reader.effects_page(own), folder_reader.history_document(own, "till/a")
    (doubt,) = folder_reader.effects_page(own, in_doubt=True)["effects"]
    assert [len(before[0]["effects"]), len(before[1]["turns"])] == [4, 2]
    CHARGED.clear()
    async with Participant(till := Till("a"), folder=own.parents[1], durability="turn") as participant:
        assert till.receipts == ["receipt 1", "receipt 2", "receipt 3"]
        assert (folder_reader.effects_page(own), folder_reader.history_document(own, "till/a")) == before
        await participant.wait_idle()
        await participant.settle(doubt["token"], Happened("found"))
        calls = (participant.call("till/a", Sale(number), token=f"sale-{number}") for number in (2, 4, 5))
        assert await asyncio.gather(*calls) == ["receipt 2", "found", "receipt 5"]
        assert CHARGED == [5]
        assert participant.incarnation == 1
    assert [path.name for path in own.iterdir() if path.is_dir()] == ["log"]
    assert (own / "input").is_file(), "so an earlier version cannot make its folder, and does not start"


def test_a_kill_at_each_system_call_of_the_takeover_loses_nothing(own, tmp_path, monkeypatch):
    (own / "effects/archive.sqlite").write_bytes(b"old steps")
    wanted = records(own)
    name = (own / "effects/name.json").read_bytes()
    left = 0

    def dying(call):
        def counted(*arguments, **keywords):
            nonlocal left
            if (left := left - 1) == 0:
                raise ProcessDied
            return call(*arguments, **keywords)

        return counted

    monkeypatch.setattr(os, "fsync", lambda _: None)
    monkeypatch.setattr(os, "fdatasync", lambda _: None)
    for call in ("write", "fsync", "fdatasync", "link", "rename", "unlink", "mkdir", "rmdir"):
        monkeypatch.setattr(os, call, dying(getattr(os, call)))
    for calls in count(1):
        copy = shutil.copytree(own, tmp_path / str(calls) / "main")
        left = calls
        try:
            take_over(copy)
            break
        except ProcessDied:
            assert records(copy) == wanted, "commands read it meanwhile"
        take_over(copy)
        assert records(copy) == wanted
        assert [path.name for path in copy.iterdir() if path.is_dir()] == ["log"]
        beside = {path.name: path.read_bytes() for path in (copy / "log").glob("[!.]*") if path.suffix != ".log"}
        assert beside == {"name.json": name, "archive.sqlite": b"old steps"}
    left = 0
    assert calls > 30


def flip(folder):
    path = min(folder.glob("*.log"))
    path.write_bytes(path.read_bytes()[:-9] + b"?" + path.read_bytes()[-8:])


def test_damaged_turns_are_set_aside_and_the_rest_is_taken_over(own):
    rest = PartName.INPUTS, PartName.EFFECTS
    wanted = records(own, rest)
    for path in (own / "turns").iterdir():
        path.write_bytes(path.read_bytes()[:150])
    take_over(own)
    assert records(own, rest) == wanted
    assert not (own / "turns.json").exists()
    assert list((own / "turns.damaged-1").iterdir())


@pytest.mark.parametrize("old", ["input", "effects"])
def test_damaged_input_or_steps_are_refused_and_nothing_is_deleted(own, old):
    flip(own / old)
    before = sorted(own.rglob("*"))
    with pytest.raises(CorruptLog, match=f"{old}/0"):
        take_over(own)
    assert sorted(own.rglob("*")) == before


def test_only_its_own_cluster_takes_it_over_and_a_process_that_still_runs_is_fenced(own):
    with closing(LocalFolder(own.parent, "main")) as running:
        running.take_over(running.highest())
        with pytest.raises(StoreError, match="in cluster three-logs"):
            take_over(own, "another")
        running.check()
        take_over(own)
        with pytest.raises(FencedError):
            running.check()


def test_an_old_log_that_appears_beside_the_new_one_is_reported_and_not_deleted(own):
    take_over(own)
    shutil.copytree(GOLDEN / "local/main/effects", own / "effects")
    with pytest.raises(StoreError, match="log of an earlier version"):
        take_over(own)
    assert (own / "effects/name.json").exists()
