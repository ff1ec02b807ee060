"""An insurance desk with one folder, for the tests of the page: `page_desk.py FOLDER`.

A claim's amount chooses its way.
"""

import asyncio
import sys
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path

from cleancut import Agent, Context, DeadLetter, Participant, handler, report_usage, rule, value
from cleancut.adapters import approval, model_step

FOLDER = Path(sys.argv[1])


@dataclass
class File:
    amount: Decimal
    story: str = ""


@dataclass
class Pay:
    amount: Decimal


async def complete(prompt: str) -> str:
    await asyncio.sleep(0.2)
    report_usage(input_tokens=812, output_tokens=95, cost=0.0031, model="stand-in")
    return "Plausible: the invoice fits the story."


def transfer(claim: str, amount: Decimal) -> str:
    with (FOLDER / "bank").open("a") as bank:
        print(claim, file=bank)
    if amount == 640:
        raise ConnectionError("the bank hung up")
    return "T-1"


class Claim(Agent, kind="claim", sleeps_while_waiting=True):
    @handler
    async def on_file(self, ctx: Context, file: File) -> str:
        pay = Pay(file.amount)
        if file.story:
            await ctx.call("assessor/main", file)
        if file.amount > 9_000:
            pay = await ctx.ask("What do we offer?", answer=Pay)
        elif file.amount > 5_000:
            answer = await approval("transfer", "call-1", {"amount": str(file.amount)})
            if not answer.approved:
                return f"refused: {answer.reason}"
        elif file.amount > 1_000 and not await ctx.ask(f"Pay €{file.amount}?", answer=bool):
            return "refused"
        await ctx.call("budget/main", pay)
        ctx.send(self.id.replace("claim", "payout"), pay)
        return f"granted {pay.amount}"


class Assessor(Agent, kind="assessor"):
    @handler
    async def on_file(self, ctx: Context, file: File) -> str:
        prompt = f"Is this plausible?\n{file.story}"
        return await model_step(lambda: complete(prompt), asked=prompt)


class Budget(Agent, kind="budget"):
    spent = value(int, default=0)

    @handler
    def on_pay(self, ctx: Context, pay: Pay) -> None:
        self.spent += int(pay.amount)


class Payout(Agent, kind="payout"):
    @handler
    async def on_pay(self, ctx: Context, pay: Pay) -> None:
        await ctx.step(transfer, self.id.partition("/")[2], pay.amount)
        ctx.send("letters/main", pay)


class Letters(Agent, kind="letters"):
    failure = DeadLetter()

    @handler
    def on_pay(self, ctx: Context, pay: Pay) -> None:
        if pay.amount < 20:
            raise LookupError(f"no letter fits €{pay.amount}")


@rule(reads={Budget: ["spent"]})
def budget(cut) -> bool | str:
    return cut.total("spent") <= 50_000 or "the budget is spent"


async def main():
    agents = Assessor("main"), Budget("main"), Letters("main")
    async with Participant(*agents, hosts=[Claim, Payout], folder=FOLDER, rules=[budget], idle_after=0.2) as desk:
        print("ready", flush=True)
        await desk.run()


if __name__ == "__main__":
    asyncio.run(main())
