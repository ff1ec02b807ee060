"""`Agent.name`, the warning about unsent messages, and the cost of `Cluster.advance`."""

from dataclasses import dataclass

import pytest

from cleancut import Agent, Context, Say, handler, value
from cleancut.testing import Cluster


class Plain(Agent):
    @handler
    def on_say(self, ctx: Context, say: Say) -> None:
        pass


def test_the_name_of_an_agent_yields_to_any_other_use():
    class Titled:
        name = property(lambda _: "title")

    class WithMixin(Agent, Titled):
        pass

    class WithField(Agent):
        name = value(str, default="field")

    class Delegating(Agent):
        def __getattr__(self, attribute):
            return "delegated"

    @dataclass
    class Record(Agent):
        name: str
        size: int

    names = [cls("ann").name for cls in (Plain, WithMixin, WithField, Delegating)]
    assert [*names, Record("given", 1).name] == ["ann", "title", "field", "delegated", "given"]


@pytest.mark.parametrize("commits", [False, True])
async def test_a_question_with_an_unsent_message_warns_once(caplog, commits):
    class Asker(Agent):
        @handler
        async def on_say(self, ctx: Context, say: Say) -> None:
            ctx.send("plain/ann", say)
            if commits:
                await ctx.commit()
            await ctx.ask("Pay it?")

    async with Cluster(hosts=[Asker, Plain]) as cluster:
        await cluster.send("asker/1", Say("notice"))
        await cluster.send("asker/2", Say("notice"))
        await cluster.idle()
    assert caplog.text.count("has unsent messages") == (0 if commits else 1)


async def test_advance_does_not_poll_while_idle_agents_wait_for_an_epoch(monkeypatch):
    async with Cluster(hosts=[Plain]) as cluster:
        await cluster.send("plain/ann", Say("hello"))
        sleepers = cluster.participants["p1"]._running().sleepers
        scans = []
        monkeypatch.setattr(sleepers, "_put_to_sleep", lambda *_: scans.append(None))  # as if the epoch were slow
        await cluster.advance("1d")
        assert 0 < len(scans) < 20
