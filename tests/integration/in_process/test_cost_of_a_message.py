"""Counts the calls of the project's functions that work takes. Unlike its time, that does not depend on the machine."""

import asyncio
import itertools
import sys
from contextlib import contextmanager

import msgspec

from participant import Agent, Context, Participant, handler, keyed


class Parcel(msgspec.Struct, frozen=True):
    number: int


class Shelf(Agent, kind="shelf", history=False):
    parcels = keyed(int, int)

    @handler
    async def on_parcel(self, ctx: Context, parcel: Parcel) -> None:
        self.parcels[parcel.number] = parcel.number


@contextmanager
def calls():
    names = []

    def note(frame, event, _):
        if event == "call" and frame.f_globals.get("__name__", "").startswith(("participant.", "protocol.", __name__)):
            names.append(frame.f_code.co_qualname)

    sys.setprofile(note)
    try:
        yield names
    finally:
        sys.setprofile(None)


def shortest_round(names, name):
    """The calls from one of this function to its next.

    Longer rounds have other work, too, such as the end of a slice.
    """
    places = [place for place, each in enumerate(names) if each == name]
    return min((names[start:end] for start, end in itertools.pairwise(places)), key=len)


async def test_a_plain_message_pays_only_for_what_it_uses(tmp_path):
    async with Participant(Shelf("one"), folder=tmp_path, durability="epoch") as participant:
        await participant.wait_idle()
        with calls() as names:
            for number in range(200):
                participant.ingest_nowait("shelf/one", Parcel(number))
            await participant.wait_idle()
        assert participant.statistics()["messages_ingested"] == 200
    way_in, turn = shortest_round(names, "Participant.ingest_nowait"), shortest_round(names, "Shelf.on_parcel")
    assert len(way_in) <= 20, way_in
    assert len(turn) <= 22, turn


async def test_the_digest_of_a_call_with_a_token_is_computed_once(tmp_path):
    async with Participant(Shelf("one"), folder=tmp_path) as participant:
        with calls() as names:
            await participant.call("shelf/one", Parcel(1), token="first")
    assert names.count("MessageRegistry.known_encodings") == 1


class Walker(Agent, kind="walker"):
    @handler
    async def on_parcel(self, ctx: Context, parcel: Parcel) -> None:
        for number in range(parcel.number):
            await ctx.step(nothing, number)


async def nothing(number: int) -> int:
    return number


async def test_a_step_without_a_past_takes_four_rounds_of_the_loop_and_no_matching(tmp_path, monkeypatch):
    rounds, loop = [], asyncio.get_running_loop()
    async with Participant(Walker("one"), folder=tmp_path) as participant:
        await participant.wait_idle()
        once = loop._run_once
        monkeypatch.setattr(loop, "_run_once", lambda: (rounds.append(len(names)), once()))
        with calls() as names:
            await participant.call("walker/one", Parcel(50))
    steps = [place for place, name in enumerate(names) if name == "nothing"]
    assert min(sum(start < each <= end for each in rounds) for start, end in itertools.pairwise(steps)) == 4
    step = shortest_round(names, "nothing")
    assert len(step) <= 230, step
    assert not [name for name in step if name.startswith(("Matcher", "Facts", "Places"))]
