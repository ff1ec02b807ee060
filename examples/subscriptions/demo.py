"""Two billing periods of three customers, on a test cluster's clock: python demo.py."""

import asyncio

from billing import Cancel, ChangePlan, Subscribe, Subscription, app
from office import past_due, raise_price
from providers import declined_cards

from cleancut import Rejected
from cleancut.testing import Cluster


async def main() -> None:
    async with Cluster(hosts=app, raise_errors=True) as cluster:
        team = cluster.client
        print("day 0")
        for name in ("ann", "bob", "cy"):
            await team.call(Subscription.on_subscribe, name, Subscribe("basic"))
            await cluster.advance("1m")
        print("  past due:", await past_due(team))
        for name in ("ann", "bob"):
            try:
                print(f"  {name} now pays", await team.call(Subscription.on_change_plan, name, ChangePlan("pro")))
            except Rejected as rejection:
                print(f"  {name} is refused: {rejection}")

        print("days 1 to 10: bob has a new card, and the basic plan costs more")
        declined_cards.remove("subscription/bob")
        await cluster.advance("10d")
        print("  past due:", await past_due(team))
        await raise_price(team, "basic", 1100)
        await cluster.idle()

        print("day 30")
        await cluster.advance("25d")

        print("day 60: ann has cancelled")
        await team.call(Subscription.on_cancel, "ann", Cancel())
        await cluster.advance("30d")


if __name__ == "__main__":
    asyncio.run(main())
