"""Work on all customers at once. Both functions take any client."""

from billing import RaisePrice, Subscription

from cleancut import Client


async def past_due(team: Client) -> dict[str, int]:
    search = team.agents(Subscription, where={"standing": "past due"}, fields=["owed"])
    return {found.name: found.fields["owed"] async for found in search}


async def raise_price(team: Client, plan: str, cents: int) -> None:
    search = team.agents(Subscription, where={"plan": plan, "standing": ["active", "past due"]})
    for name in [found.name async for found in search]:
        await team.ingest(Subscription.on_raise_price, name, RaisePrice(plan, cents))
