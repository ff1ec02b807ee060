"""A worker whose kind looks like another's starts until that other kind has been used."""

from functools import partial

import pytest

from cleancut import Agent, ConfigError, Participant, Say, handler, value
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


async def test_a_kind_that_has_run_on_start_counts(tmp_path):
    async with shop(tmp_path) as site:
        await site.join("first", GreetingBuyer("main"))
        assert REFUSAL in await site.refusal_of("second", Courier("main"))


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


PROGRAMS = {
    "named": lambda cls, **settings: Participant(cls("main"), Stock("main"), **settings),
    "on demand": lambda cls, **settings: Participant(hosts=[cls, Stock], **settings),
}


@pytest.fixture(params=PROGRAMS)
def program(request, tmp_path):
    return partial(PROGRAMS[request.param], folder=tmp_path)


async def test_a_folder_accepts_the_replacement_of_an_unused_kind(program):
    for count in (1, 2):
        async with program(Buyer) as old:
            assert await old.call("stock/main", Say("tea")) == count
    async with program(Courier) as new:
        assert await new.call("courier/main", Say("tea")) == 1
        assert await new.call("stock/main", Say("tea")) == 3


@pytest.mark.parametrize("crashes", [False, True])
async def test_a_folder_remembers_a_used_kind_through_an_idle_run(program, crashes):
    async with program(Buyer) as old:
        await old.call("buyer/main", Say("tea"))
        if crashes:
            await old.abort()
    async with program(Buyer):
        pass
    with pytest.raises(ConfigError, match=r"had the kind buyer\. This one has courier instead"):
        async with program(Courier):
            pass


async def test_a_folder_accepts_a_reverted_replacement(program):
    async with program(Buyer) as old:
        await old.call("buyer/main", Say("tea"))
    async with program(Courier, new_kinds=["courier"]) as new:
        await new.call("courier/main", Say("tea"))
    async with program(Buyer) as reverted:
        assert await reverted.call("buyer/main", Say("tea")) == 2
