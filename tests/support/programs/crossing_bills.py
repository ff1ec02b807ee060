"""Two accounts call each other, and only Ann has paid. ``crash`` is killed at her bank's lost answer."""

import asyncio
import os
import signal
import sys
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from cleancut import Agent, Context, Participant, handler, value


@dataclass
class Bill:
    partner: str
    pays: bool


@dataclass
class Share:
    pass


def pay(token: str) -> None:
    receipt = Path(f"paid-{token}")
    if not receipt.exists():
        receipt.touch()
        raise ConnectionError("the answer is lost")
    if sys.argv[-1] == "crash":
        os.kill(os.getpid(), signal.SIGKILL)


class Account(Agent, kind="account"):
    handled = value(list[str], default=[])

    @handler
    async def on_bill(self, ctx: Context, bill: Bill) -> list[str]:
        if bill.pays:
            with suppress(ConnectionError):
                await ctx.step(pay, idempotent=True)
                self.handled.append("paid")
        await ctx.sleep(1)
        await ctx.call(bill.partner, Share())
        return [*self.handled, "bill"]

    @handler
    def on_share(self, ctx: Context, share: Share) -> None:
        self.handled.append("share")


async def main() -> None:
    async with Participant(hosts=[Account], folder="data") as host:
        ann = host.call("account/ann", Bill("account/bob", pays=True), token="ann")
        bob = host.call("account/bob", Bill("account/ann", pays=False), token="bob")
        print(*await asyncio.gather(ann, bob))


if __name__ == "__main__":
    asyncio.run(main())
