"""Work that a call or a step must not do. ``cleancut bench counts`` reports the totals."""

import asyncio
import itertools

from participant import Participant
from simulations.processes.bench.programs.call_counts import Clerk, Parcel, Shelf, Work, shortest_round, traced_calls


async def test_the_digest_of_a_call_with_a_token_is_computed_once(tmp_path):
    async with Participant(Shelf("one"), folder=tmp_path) as participant:
        with traced_calls() as names:
            await participant.call("shelf/one", Parcel(1), token="first")
    assert names.count("MessageRegistry.known_encodings") == 1


async def test_new_step_takes_four_loop_iterations_and_no_matching(tmp_path, monkeypatch):
    rounds = []
    loop = asyncio.get_running_loop()
    async with Participant(Clerk("one"), folder=tmp_path) as participant:
        await participant.wait_idle()
        once = loop._run_once
        monkeypatch.setattr(loop, "_run_once", lambda: (rounds.append(len(names)), once()))
        with traced_calls() as names:
            await participant.call("clerk/one", Work(steps=50))
    steps = [place for place, name in enumerate(names) if name == "echo"]
    assert min(sum(start < round_ <= end for round_ in rounds) for start, end in itertools.pairwise(steps)) == 4
    step = shortest_round(names, "echo")
    assert not [name for name in step if name.startswith(("Matcher", "Facts", "Places"))]
