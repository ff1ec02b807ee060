"""A step that took a `Say` finds its record, whether that was written with the field ``parts`` or without."""

from dataclasses import dataclass

import pytest

from cleancut import Agent, Context, Say, handler
from cleancut.testing import Cluster
from participant.agents.replay.history import Standing
from participant.agents.steps.arguments import encoded_intent
from participant.legacy.digests import without_empty_parts
from participant.runtime.execution.replay import records


@dataclass(frozen=True)
class OldSay:
    """`Say` as release 0.2.0 defined it."""

    text: str


@pytest.mark.parametrize("recorded_with", [OldSay, Say])
@pytest.mark.parametrize("setting", [None, "key", "intent"])
async def test_a_turn_continues_after_the_upgrade(tmp_path, monkeypatch, recorded_with, setting):
    monkeypatch.setattr(records, "encode_identity", lambda _: b"")  # those releases recorded none
    monkeypatch.setattr(Context, "has_script", False)
    monkeypatch.setattr(records, "standing_of", lambda *_: Standing.UNKNOWN)
    tickets = []
    says = [recorded_with("lamp"), recorded_with("door")]

    async def open_ticket(say) -> str:
        tickets.append(say.text)
        return say.text

    class Desk(Agent, kind="desk"):
        @handler
        async def on_say(self, ctx: Context, say: Say) -> list[str]:
            opened = []
            for topic in says:
                settings = {setting: {"about": [topic]}} if setting else {}
                opened.append(await ctx.step(open_ticket, topic, **settings))
            await ctx.ask("Done?", answer=bool)
            return opened

    async with Cluster(Desk("main"), local=str(tmp_path), durability="turn") as cluster:
        host = cluster.participant_of("desk/main")
        await host.ingest("desk/main", Say("go"), token="m1", call=True)
        await cluster.idle()
        await cluster.crash(host.id)
        monkeypatch.undo()
        says[:] = [Say("lamp"), Say("door")]
        await cluster.resume()
        await cluster.idle()
        await cluster.answer(cluster.questions()[0].token, True)
        assert await cluster.call("desk/main", Say("go"), token="m1") == ["lamp", "door"]
    assert tickets == ["lamp", "door"]


def test_a_say_with_parts_has_no_earlier_digest():
    encoded = encoded_intent("desk/main", "step", [Say("lamp", ["broken"]), {"parts": []}])
    assert without_empty_parts(encoded) == encoded
