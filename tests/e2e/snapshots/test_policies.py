"""The command changes the policy of a running program to `event` and `adaptive`."""

import asyncio
import json
import sys
from dataclasses import dataclass

import pytest

from participant import Agent, Participant, handler
from participant.sinks import MemorySink
from tests.support.waiting import until

pytestmark = pytest.mark.timeout(180)


@dataclass
class Note:
    text: str


class Clerk(Agent, kind="clerk"):
    @handler
    async def on_note(self, ctx, note: Note) -> None:
        if note.text == "print":
            ctx.emit("paper", note.text)


async def test_epochs_are_taken_only_while_there_is_work(tmp_path):
    """Each trigger of the event policy is reached in turn, and then the adaptive policy is set.

    An epoch's reason shows which trigger fired. In between, the idle cluster must stop taking epochs.
    """

    async def cleancut(words):
        command = ("-m", "coordinator.cli", *words.split(), "--dir", str(tmp_path))
        process = await asyncio.create_subprocess_exec(sys.executable, *command, stdout=asyncio.subprocess.PIPE)
        said, _ = await process.communicate()
        assert process.returncode == 0
        return said.decode()

    async def has_its_first_epoch():
        return "the program has started" in await cleancut("epoch list --json")

    async def newest_at_rest(after):
        while True:
            epoch = json.loads(await cleancut("epoch show latest --json"))
            if epoch["epoch"] > after and "none until something changes" in await cleancut("policy show"):
                return epoch["epoch"], epoch["reason"]

    async with Participant(Clerk("a"), folder=tmp_path, durability="epoch", sinks=[MemorySink("paper")]) as office:
        await until(has_its_first_epoch, "the program asks for its first epoch")
        number = json.loads(await cleancut("epoch trigger --json"))["epoch"]
        assert "event" in await cleancut("policy set --after-turns 3 --after-bytes 10kB --interval 1h --pause 0s")
        number, _ = await newest_at_rest(number)
        for texts, why in ((["print"], "outputs wait"), ("abc", "3 turns"), (["x" * 20_000], "10,000 bytes")):
            for text in texts:
                await office.ingest("clerk/a", Note(text))
            number, reason = await newest_at_rest(number)
            assert why in reason
        await cleancut("policy set --overhead 50% --min-interval 10ms")
        number, _ = await newest_at_rest(number)
        assert "which is 50 % of" in " ".join((await cleancut("policy show")).split())
        await office.ingest("clerk/a", Note("a"))
        assert (await newest_at_rest(number))[1] == "adaptive"
