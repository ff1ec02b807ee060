"""A process that replays the log of turns while a newer one takes the folder over."""

import contextlib

import pytest

from cleancut import Agent
from cleancut.testing import Cluster
from participant.logs.segment import CorruptLog
from participant.runtime.execution.turn_log.log import TurnLog
from participant.runtime.persistence.disk.folder import LocalFolder, WriterId
from protocol.errors import FencedError


class Clerk(Agent, kind="clerk"):
    pass


async def test_an_overtaken_recovery_is_fenced_and_keeps_the_newer_log(tmp_path, monkeypatch):
    async def start_from_scratch(*_):
        with contextlib.closing(LocalFolder(tmp_path, "p1")) as newer:
            newer.take_over(WriterId(9, 9))
        raise CorruptLog("turns", 0, "begins with record 44; 24 is needed")

    async with Cluster(Clerk("main"), local=str(tmp_path), durability="turn") as cluster:
        await cluster.epoch()
        await cluster.crash("p1")
        monkeypatch.setattr(TurnLog, "_replay", start_from_scratch)
        with pytest.raises(FencedError):
            await cluster.resume()
    assert [path.name for path in (tmp_path / "p1").glob("turns*")] == ["turns.json"]
