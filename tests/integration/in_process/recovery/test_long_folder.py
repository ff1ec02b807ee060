"""A folder's path may be too long for the address of a Unix socket."""

import asyncio
from contextlib import ExitStack

from cleancut import Agent, Client, Context, Participant, Say, handler


class Echo(Agent, kind="echo"):
    @handler
    def on_say(self, ctx: Context, say: Say) -> str:
        return say.text


async def test_a_program_in_a_long_folder_answers_after_it_has_opened_other_files(tmp_path):
    folder = tmp_path / ("Application Support" * 6)
    async with Participant(hosts=[Echo], folder=folder):
        with ExitStack() as files:
            # One of these takes the number of the descriptor through which the socket was bound.
            for number in range(20):
                files.enter_context((tmp_path / f"{number}.txt").open("w"))
            async with asyncio.timeout(30), Client(folder=folder) as client:
                assert await client.call("echo/main", Say("hello")) == "hello"
