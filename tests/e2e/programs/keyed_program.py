"""``keyed_program.py FOLDER ID AGENT [SETTING=VALUE ...]``: answers each line with what its agents hold.

With ``AGENT=TEXT`` its own agent sends a message, and with ``AGENT?TEXT`` the participant makes a call.
"""

import asyncio
import json
import logging
import os
import re
import sys
from dataclasses import dataclass

from participant import Agent, Context, Participant, handler, value


@dataclass
class Tell:
    to: str
    text: str


class Diary(Agent, kind="diary", serializer=os.environ.get("SERIALIZER", "msgpack")):
    heard = value(list[str], default=[])

    @handler
    async def on_tell(self, ctx: Context, message: Tell) -> list[str]:
        if message.to == self.id:
            self.heard.append(message.text)
        else:
            ctx.send(message.to, message)
        return self.heard


async def main(folder: str, name: str, agent: str, *more: str) -> None:
    logging.basicConfig(filename=f"{name}.log", level=logging.INFO)
    settings = dict(setting.split("=") for setting in more)
    own = Diary(agent)
    async with Participant(own, folder=folder, id=name, takes=[Diary], allow_cloudpickle=True, **settings) as host:
        await host.wait_member()
        while line := await asyncio.to_thread(sys.stdin.readline):
            for to, how, text in re.findall(r"(\w+)([=?])(\S+)", line):
                message = Tell(f"diary/{to}", text)
                await (host.ingest(own.id, message) if how == "=" else host.call(message.to, message))
            heard = {agent_entry.id.partition("/")[2]: list(agent_entry.heard) for agent_entry in host.agents}
            print(json.dumps({**heard, **host.statistics()}), flush=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
