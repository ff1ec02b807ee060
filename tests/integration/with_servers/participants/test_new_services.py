"""A worker whose kind looks like another's joins a cluster until that other kind has got a message."""

import pytest

from cleancut import Agent, Say, handler, value
from tests.support.clusters.operator_world import shop

REFUSAL = "the new kind courier seems to replace buyer"


class Buyer(Agent, kind="buyer"):
    lines = value(list[str], default=[])

    @handler
    def on_say(self, ctx, say: Say) -> int:
        self.lines.append(say.text)
        return len(self.lines)


class GreetingBuyer(Buyer, kind="buyer"):
    def on_start(self, ctx):
        self.lines.append("hello")


class Courier(Buyer, kind="courier"):
    pass


class Stock(Agent, kind="stock"):
    count = value(int, default=0)

    @handler
    def on_say(self, ctx, say: Say) -> int:
        self.count += 1
        return self.count


FIRST_WORKERS = {
    "named": lambda site: site.join("first", Buyer("main"), Stock("main")),
    "named, with on_start": lambda site: site.join("first", GreetingBuyer("main"), Stock("main")),
    "on demand": lambda site: site.join("first", hosts=[Buyer, Stock]),
}


@pytest.mark.parametrize("first_worker", FIRST_WORKERS)
async def test_a_lookalike_of_an_unused_kind_joins(first_worker, tmp_path):
    async with shop(tmp_path) as site:
        first = await FIRST_WORKERS[first_worker](site)
        await first.call("stock/main", Say("tea"))
        second = await site.join("second", Courier("main"))
        assert await second.call("courier/main", Say("tea")) == 1


@pytest.mark.parametrize("first_worker", FIRST_WORKERS)
async def test_a_lookalike_of_a_used_kind_needs_a_declaration(first_worker, tmp_path):
    async with shop(tmp_path) as site:
        first = await FIRST_WORKERS[first_worker](site)
        await first.call("buyer/main", Say("tea"))
        assert REFUSAL in await site.refusal_of("second", Courier("main"))
        second = await site.join("second", Courier("main"), new_kinds=["courier"])
        assert await second.call("courier/main", Say("tea")) == 1


async def test_a_kind_that_an_earlier_process_has_used_counts(tmp_path):
    async with shop(tmp_path) as site:
        first = await site.join("first", Buyer("main"))
        await first.call("buyer/main", Say("tea"))
        await first.leave()
        assert REFUSAL in await site.refusal_of("second", Courier("main"))
        await site.join("successor", Buyer("main"))
        assert REFUSAL in await site.refusal_of("second", Courier("main"))


async def test_a_second_service_joins_while_the_first_is_stopped(tmp_path):
    async with shop(tmp_path) as site:
        first = await site.join("first", hosts=[Buyer])
        await first.call("buyer/main", Say("tea"))
        await first.leave()
        second = await site.join("second", hosts=[Stock])
        assert await second.call("stock/main", Say("tea")) == 1
