"""Subscribes customers in the folder ./data, in real time: python signup.py ann bob."""

import asyncio
import sys

from billing import Subscribe, Subscription, app

from cleancut import Participant


async def main(names: list[str]) -> None:
    async with Participant(hosts=app, folder="data") as participant:
        for name in names:
            await participant.client.call(Subscription.on_subscribe, name, Subscribe("basic"), token=f"signup-{name}")


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1:]))
