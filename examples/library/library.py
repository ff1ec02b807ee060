"""Three agents answer questions with real models: a librarian finds passages, a writer answers, a critic judges.

    pip install -r examples/library/requirements.txt
    python examples/library/library.py ./library "How long is the bridge of Belford?"

Kill it at any time and run it again. Only a model call that was cut off is made again.
"""

import argparse
import asyncio
from dataclasses import dataclass
from itertools import product

import numpy as np
from models import embed, write

from cleancut import Agent, Context, Participant, handler, keyed, value

TOWNS = ("Arnvik", "Belford", "Corholm", "Dalstad", "Eskwick")
THINGS = (("lighthouse", "metres tall"), ("bridge", "metres long"), ("library", "years old"))
PASSAGES = [
    f"The {thing} of {town} is {20 + 7 * number} {unit}."
    for number, (town, (thing, unit)) in enumerate(product(TOWNS, THINGS))
]


@dataclass(frozen=True)
class Question:
    text: str


@dataclass(frozen=True)
class Write:
    question: str
    facts: list[str]
    again: bool = False


@dataclass(frozen=True)
class Judge:
    task: Write
    answer: str


class Librarian(Agent, kind="librarian"):
    passages = value(list[str], default=[])
    vectors = value(np.ndarray)

    async def on_start(self, ctx: Context) -> None:
        self.passages = list(PASSAGES)
        self.vectors = await ctx.step(embed, self.passages, repeatable=True)

    @handler
    async def on_question(self, ctx: Context, question: Question) -> None:
        (wanted,) = await ctx.step(embed, [question.text], repeatable=True)
        nearest = np.argsort(-(self.vectors @ wanted))[:3]
        ctx.send("writer/main", Write(question.text, [self.passages[row] for row in nearest]))


class Writer(Agent, kind="writer"):
    @handler
    async def on_write(self, ctx: Context, task: Write) -> None:
        print("writing:", task.question, flush=True)
        ctx.send("critic/main", Judge(task, await ctx.step(write, task.question, task.facts, repeatable=True)))


class Critic(Agent, kind="critic"):
    """Sends an answer back once if it is far from the best passage."""

    answers = keyed(str, str)

    @handler
    async def on_judge(self, ctx: Context, judge: Judge) -> None:
        task = judge.task
        answer, fact = await ctx.step(embed, [judge.answer, task.facts[0]], repeatable=True)
        if answer @ fact < 0.9 and not task.again:
            ctx.send("writer/main", Write(task.question, task.facts[:1], again=True))
        else:
            self.answers[task.question] = judge.answer


async def main(folder: str, questions: list[str]) -> None:
    critic = Critic("main")
    async with Participant(Librarian("main"), Writer("main"), critic, folder=folder) as library:
        for question in questions:
            await library.ingest("librarian/main", Question(question), token=question)  # taken once
        await library.wait_idle()
    for question in questions:
        print(question, critic.answers.get(question, "No answer yet: see the warnings above, and run this again."))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("folder")
    parser.add_argument("questions", nargs="+")
    asyncio.run(main(**vars(parser.parse_args())))
