"""Randomly generated handlers: trees of steps, questions and calls, combined with asyncio's concurrency primitives.

They test deterministic replay on a real participant. A seed fixes a handler's tree, but the delays, results and errors
of its fake services differ in every execution. So two executions observe the same only if the second is replayed from
the records of the first. A handler logs its observations and then asks a final question, which keeps its turn open.

A test opens a `participant`, calls `begin` and `until_all_ask`, forces a replay, and compares the executions in `ways`.
``python -m tests.support.programs.generated_handlers FOLDER DURABILITY FIRST COUNT [EFFECTS]`` does the first execution
in a separate process, prints ``all ask``, and waits to be killed.
"""

import asyncio
import contextlib
import functools
import json
import os
import random
import sys
from dataclasses import dataclass
from pathlib import Path

from cleancut import Agent, Backoff, CallFailed, Context, DeadLetter, NotDone, Participant, Retry, StepFailed, handler
from tests.support.waiting import until

LEAVES = ("step", "closure", "default", "partial", "method", "thread", "fails", "ask", "call", "time", "sleep", "pause")
BRANCHES = ("row", "gather", "group", "race", "completed", "wait", "wait_for", "timeout", "lanes", "twins")
LONGEST = 0.04
"""The longest random delay, in seconds."""
chance = random.Random()
"""Unseeded on purpose: a step that runs again must give another result."""


class Outside:
    """A log of side effects and observations. It is a file (`book`), so it survives a killed process."""

    book = Path(os.devnull)
    fails_once: bool = False
    """Whether each handler fails at the end of its first attempt, so that the retry replays it."""

    @classmethod
    def note(cls, what: str) -> None:
        with cls.book.open("a") as book:
            book.write(what + "\n")

    @classmethod
    def noted(cls) -> list[str]:
        return cls.book.read_text().splitlines()


class Declined(StepFailed):
    pass


class Down(NotDone):
    pass


def delay(source: random.Random = chance) -> float:
    return source.choice((0, 0, source.random() * LONGEST))


async def work(place: str) -> str:
    await asyncio.sleep(delay())
    Outside.note(place)
    return f"{place}={chance.randrange(10**6)}"


def work_in_thread(place: str) -> str:
    Outside.note(place)
    return f"{place}={chance.randrange(10**6)}"


async def may_fail(place: str) -> str:
    await asyncio.sleep(delay())
    error = chance.choice((Declined, Down, ConnectionResetError, KeyError, None))
    if error is not None:
        raise error(f"{place} {chance.randrange(10**6)}")
    return await work(place)


class Charges:
    async def create(self, place: str) -> str:
        return await work(f"{place} charge")


class Refunds:
    async def create(self, place: str) -> str:
        return await work(f"{place} refund")


@dataclass
class Go:
    seed: int


@dataclass
class Quote:
    place: str


class Seller(Agent, kind="seller"):
    failure = DeadLetter()

    @handler
    async def on_quote(self, ctx: Context, quote: Quote) -> str:
        await asyncio.sleep(delay())
        if quote.place.endswith("0"):
            raise ValueError("sold out")
        return quote.place


def draw(tree: random.Random, depth: int) -> tuple:
    """Generate a tree with the random generator `tree`.

    A node is (one of `LEAVES`,) or (one of `BRANCHES`, *children).
    """
    if not depth or (depth < 3 and tree.random() < 0.25):
        return (tree.choice(LEAVES),)
    return tree.choice(BRANCHES), *(draw(tree, depth - 1) for _ in range(tree.randint(2, 3)))


class Way:
    """One execution of a generated handler. `seen` lists the results and errors that it observed, in order."""

    def __init__(self, ctx: Context) -> None:
        self.ctx = ctx
        self.seen: list[str] = []

    async def walk(self, node: tuple, place: str) -> str:
        """Execute a node. `place` is its path in the tree, such as ``7.0.2``, and labels its side effects."""
        form, *below = node
        if below:
            walks = [functools.partial(self.walk, child, f"{place}.{index}") for index, child in enumerate(below)]
            result = await self.branch(form, walks, place)
        else:
            try:
                result = await self.leaf(form, place)
            except (Declined, Down, ConnectionError, KeyError, CallFailed) as error:
                # The text of a call's error has the time of its attempts.
                self.seen.append(f"{type(error).__name__} {'' if isinstance(error, CallFailed) else error}")
                result = await self.ctx.step(work, f"{place} fallback")
        self.seen.append(f"{form} {result}")
        return place

    async def leaf(self, form: str, place: str) -> object:
        ctx = self.ctx
        match form:
            case "closure":
                return await ctx.step(lambda: work(place))
            case "default":
                return await ctx.step(lambda held=place: work(held))
            case "partial":
                return await ctx.step(functools.partial(work, place))
            case "method":
                both = (ctx.step(service.create, place, key=place) for service in (Charges(), Refunds()))
                charge, refund = await asyncio.gather(*both)
                assert "charge" in charge
                assert "refund" in refund
                return charge, refund
            case "thread":
                return await ctx.step(work_in_thread, place)
            case "fails":
                return await ctx.step(may_fail, place, retry=Retry(attempts=1))  # so that its error can be caught
            case "ask":
                return await ctx.ask(place, answer=int)
            case "call":
                return await ctx.call(f"seller/{place.partition('.')[0]}-{len(place) % 2}", Quote(place))
            case "time":
                return ctx.now().isoformat(), ctx.random.random(), str(ctx.uuid())
            case "sleep":
                return await ctx.sleep(delay(random.Random(place)))  # a replay must ask for the same length
            case "pause":
                await ctx.step(work, f"{place} before")
                await asyncio.sleep(delay())
        return await ctx.step(work, place)

    async def branch(self, form: str, walks: list, place: str) -> object:
        match form:
            case "row":
                return [await walk() for walk in walks]
            case "gather":
                return await asyncio.gather(*(walk() for walk in walks))
            case "group":
                async with asyncio.TaskGroup() as group:
                    tasks = [group.create_task(walk()) for walk in walks]
                return [task.result() for task in tasks]
            case "race" | "wait":
                tasks = [asyncio.create_task(walk()) for walk in walks]
                try:
                    limit = LONGEST / 2 if form == "wait" else None
                    done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED, timeout=limit)
                    winners = sorted(task.result() for task in done)
                    self.seen.append(f"first {winners}")
                    if form == "wait":
                        await asyncio.gather(*tasks)
                finally:
                    for task in tasks:
                        task.cancel()
                return await self.ctx.step(work, f"{place} after {winners}")
            case "completed":
                tasks = [asyncio.create_task(walk()) for walk in walks]
                try:
                    return [await future for future in asyncio.as_completed(tasks)]
                finally:
                    for task in tasks:
                        task.cancel()
            case "wait_for":
                with contextlib.suppress(TimeoutError):
                    return await asyncio.wait_for(walks[0](), LONGEST)
                return await walks[1]()
            case "timeout":
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(LONGEST):
                        return [await walk() for walk in walks[1:]]
                return await walks[0]()
            case "lanes":
                return await asyncio.gather(*(self.named(f"{place} {n}", walk) for n, walk in enumerate(walks)))
        return await asyncio.gather(*(self.twin(place) for _ in walks))

    async def named(self, name: str, walk) -> str:
        with self.ctx.lane(name):
            return await walk()

    async def twin(self, place: str) -> str:
        """Run a step that is identical in several concurrent tasks, which reach it in random order."""
        await asyncio.sleep(delay())
        return await self.ctx.step(work, f"{place} twin")


class Drawn(Agent, kind="drawn"):
    failure = Retry(attempts=2, backoff=Backoff(first=0, maximum=0))

    @handler
    async def on_go(self, ctx: Context, go: Go) -> None:
        way = Way(ctx)
        await ctx.step(work, f"{go.seed} begins")  # timers before a turn's first call are not recorded
        await way.walk(draw(random.Random(go.seed), 3), str(go.seed))
        Outside.note("saw " + json.dumps([go.seed, way.seen]))
        if Outside.fails_once:
            await ctx.step(work, f"{go.seed} ends")  # a retry replays only errors that a finished step depends on
        if Outside.fails_once and ctx.attempt == 1:
            raise RuntimeError("once more")
        await ctx.ask({"seed": go.seed}, answer=bool)


def ways() -> dict[int, list[list[str]]]:
    """Return, by seed, the observations of each execution that finished its tree."""
    found: dict[int, list[list[str]]] = {}
    for line in Outside.noted():
        if line.startswith("saw "):
            seed, seen = json.loads(line[4:])
            found.setdefault(seed, []).append(seen)
    return found


async def until_all_ask(team: Participant, seeds: range, runs: int) -> None:
    """Answer intermediate questions until every handler has run `runs` times and waits at its final question."""

    async def all_ask() -> bool:
        recorded = ways()
        for question in team.questions():
            # A replay has all answers that it needs. It may list a question that had lost a race.
            if isinstance(question.question, str) and int(question.question.partition(".")[0]) not in recorded:
                await team.answer(question.token, chance.randrange(10**6))
        assert not team.parked, team.parked[0].reason
        failed = [letter.reason for letter in team.dead_letters if letter.agent.startswith("drawn")]
        assert not failed, failed
        last = sum(isinstance(open_question.question, dict) for open_question in team.questions())
        return last == len(seeds) and all(len(way) >= runs for way in ways().values())

    await until(all_ask, "the handlers' last questions")


def participant(folder: Path, durability: str, effects: str = "") -> Participant:
    Outside.book = folder / "book"
    Outside.book.touch()
    return Participant(hosts=[Drawn, Seller], folder=folder / "team", durability=durability, effects=effects)


async def begin(team: Participant, seeds: range) -> None:
    await asyncio.gather(*(team.ingest(f"drawn/{seed}", Go(seed), token=str(seed)) for seed in seeds))


async def main(folder: str, durability: str, first: str, count: str, effects: str = "") -> None:
    seeds = range(int(first), int(first) + int(count))
    async with participant(Path(folder), durability, effects) as team:
        await begin(team, seeds)
        await until_all_ask(team, seeds, 1)
        print("all ask", flush=True)
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
