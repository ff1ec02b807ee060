"""A log of turns that grows asks for an epoch, so that a restart replays little."""

import asyncio
import json
from dataclasses import dataclass

import pytest

from coordinator.cli.root import run
from participant import Agent, Context, Participant, handler, value
from protocol.errors import ConfigError
from tests.support.waiting import until


@dataclass
class Write:
    text: str


class Book(Agent, kind="book"):
    text = value(str, default="")

    @handler
    def on_write(self, ctx: Context, write: Write) -> None:
        self.text = write.text


async def test_only_a_long_log_gets_an_epoch_and_an_old_checkpoint_is_deleted(tmp_path, capsys):
    async def command(*words):
        assert await asyncio.to_thread(run, [*words, "--json", "--dir", str(tmp_path)]) == 0
        return json.loads(capsys.readouterr().out)

    async with Participant(hosts=[Book], folder=tmp_path):
        await command("policy", "set", "--kind", "manual")
    old = tmp_path / "local/main/checkpoint/0a-1.head"
    old.parent.mkdir()
    old.write_bytes(b"state")
    async with Participant(hosts=[Book], folder=tmp_path, own_checkpoints="500kB") as shop:
        log = shop._driver.turn_log
        await until(lambda: log.base_epoch and not old.exists(), "the epoch of the start")
        await shop.call("book/a", Write("x" * 50_000))
        while not any(row["replay_bytes"] > 50_000 for row in (await command("status"))["restarts"]):  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        await shop.call("book/a", Write("y" * 600_000))
        await until(lambda: log.bytes_since_base < 500_000, "an epoch")


def test_the_setting_is_a_size_or_a_switch(tmp_path):
    def read(given):
        return Participant(folder=tmp_path, own_checkpoints=given).config.own_checkpoints

    assert [read(spelling) for spelling in ("2MB", 4096, True, False, None, "off")] == [
        2_000_000,
        4096,
        8 << 20,
        0,
        0,
        0,
    ]
    for wrong in ("10s", -1, ""):
        with pytest.raises(ConfigError, match="own_checkpoints"):
            read(wrong)
