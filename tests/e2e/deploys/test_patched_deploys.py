"""A program gets an edit under `ctx.patched`, loses it in a reverted deploy, and gets it back, while its turns wait."""

import signal
import subprocess
import sys

import pytest

from tests.support.clusters.cli_cluster import ENVIRONMENT, ROOT

PROGRAM = """
import asyncio, os, signal, sys
from cleancut import Agent, Context, Participant, Say, handler
from tests.support.waiting import until

async def pay(item: str) -> None:
    print(item, flush=True)

class Order(Agent, kind="order"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        # the edit
        await ctx.step(pay, f"goods-{say.text}")
        await ctx.ask("Ship it?", answer=bool)
        await ctx.step(pay, f"freight-{say.text}")

async def main(ending, *orders):
    async with Participant(hosts=[Order], folder="data", idle_after=0.1) as shop:
        for order in orders:
            await shop.client.ingest(f"order/{order}", Say(order), token=order)
        await until(lambda: len(shop.questions()) == len(orders))
        if ending == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        if ending == "finish":
            for question in shop.questions():
                await shop.answer(question.token, True)
            for order in orders:
                await shop.client.task(order).wait(timeout=30)

asyncio.run(main(*sys.argv[1:]))
"""
PATCHED = PROGRAM.replace("# the edit", 'if ctx.patched("insurance"): await ctx.step(pay, f"insurance-{say.text}")')


@pytest.mark.thorough(but=["kill"])
@pytest.mark.parametrize("restart", ["kill", "leave"])
def test_each_turn_keeps_its_branch(tmp_path, restart):
    def run(source, ending, orders):
        (tmp_path / "shop.py").write_text(source)
        command = [sys.executable, "shop.py", ending, *orders]
        environment = {**ENVIRONMENT, "PYTHONPATH": str(ROOT)}
        done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
        assert done.returncode == (-signal.SIGKILL if ending == "kill" else 0), done.stderr
        return sorted(done.stdout.split())

    assert run(PROGRAM, restart, "a") == ["goods-a"]
    assert run(PATCHED, restart, "ab") == ["goods-b", "insurance-b"]
    assert run(PROGRAM, restart, "abc") == ["goods-c"]
    assert run(PATCHED, "finish", "abc") == ["freight-a", "freight-b", "freight-c"]


def test_check_refuses_a_payment_that_became_a_message(tmp_path):
    def run(*arguments):
        environment = {**ENVIRONMENT, "PYTHONPATH": str(ROOT)}
        command = [sys.executable, *arguments]
        return subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)

    (tmp_path / "shop.py").write_text(PROGRAM)
    assert run("shop.py", "leave", "a").stdout.split() == ["goods-a"]
    edited = PROGRAM.replace('await ctx.step(pay, f"goods-{say.text}")', 'ctx.send("order/treasury", say)')
    (tmp_path / "shop.py").write_text(edited.replace("asyncio.run(main(*sys.argv[1:]))", "agents = [Order]"))
    checked = run("-m", "cleancut", "check", "--app", "shop:agents", "--dir", "data")
    assert checked.returncode == 1
    assert "order/a: it would wait for other code: its open turn has recorded step pay" in checked.stdout
