"""What commands say of a program that is not running, of an epoch that was undone, and of a fork."""

import asyncio
import json
import os
import shutil
import sys
from dataclasses import dataclass

import pytest

from coordinator.cli.root import run
from participant import Agent, Backoff, Context, DeadLetter, Participant, Retry, handler
from participant.effects.backend import MemoryEffects
from tests.support.clusters.cli_cluster import ENVIRONMENT, ROOT
from tests.support.waiting import until


@dataclass
class Case:
    text: str


async def transfer(text: str) -> str:
    if text == "doubt":
        raise ConnectionError("the bank hung up")
    return "T-1"


class Budget(Agent, kind="budget"):
    @handler
    def on_case(self, ctx: Context, case: Case) -> bool:
        return True


class Claim(Agent, kind="claim"):
    failure = Retry(attempts=2, backoff=Backoff(first=0.001), then=DeadLetter())

    @handler
    async def on_case(self, ctx: Context, case: Case) -> None:
        if case.text == "timer":
            ctx.after(0.001, Case("fired"))
            ctx.after(3600, Case("not fired"))
            return
        if case.text == "broken":
            raise ValueError("no policy")
        if case.text == "commit":
            await ctx.commit()
        await ctx.call("budget/main", case)
        await ctx.step(transfer, case.text)
        await ctx.ask(f"Close {case.text}?", answer=bool, timeout=3600)


class Clinic(Claim, kind="clinic", history=lambda text: text.replace("measles", "***")):
    pass


class Quiet(Claim, kind="quiet", history=False):
    pass


KINDS = [Claim, Budget, Clinic, Quiet]


@pytest.fixture
def cleancut(tmp_path, capsys):
    async def command(*arguments, code=0, at=("--dir", tmp_path / "desk")):
        capsys.readouterr()
        ended = await asyncio.to_thread(run, list(map(str, (*arguments, *at))))
        out, err = capsys.readouterr()
        assert ended == code, out + err
        return json.loads(out) if "--json" in arguments else out + err

    return command


async def work(folder, durability, killed):
    async with Participant(hosts=KINDS, folder=folder, durability=durability) as desk:
        for name in ("early", "answered"):
            await desk.ingest(f"claim/{name}", Case(name), token=name)
        await until(lambda: len(desk.questions()) == 2)
        assert await asyncio.to_thread(run, ["epoch", "trigger", "--dir", folder]) == 0
        await desk.answer(desk.questions("claim/answered")[0].token, True)
        for name in ("broken", "doubt", "late", "commit", "timer"):
            await desk.ingest(f"claim/{name}", Case(name), token=name)
        for kind in ("clinic", "quiet"):
            await desk.ingest(f"{kind}/a", Case("measles"), token=kind)
        await until(lambda: len(desk.questions()) == 6)
        await until(lambda: desk.dead_letters)
        await desk.ingest("claim/late", Case("behind"), token="behind")
        if killed:
            os._exit(9)


@pytest.mark.parametrize(("durability", "killed"), [("turn", False), ("turn", True), ("epoch", True)])
async def test_a_stopped_program_shows_the_turns_that_its_next_start_would_run(tmp_path, cleancut, durability, killed):
    arguments = str(tmp_path / "desk"), durability, killed
    if killed:
        program = (
            f"from tests.integration.in_process.messaging.test_partial_answers import *; asyncio.run(work{arguments})"
        )
        child = await asyncio.create_subprocess_exec(sys.executable, "-c", program, cwd=ROOT, env=ENVIRONMENT)
        assert await child.wait() == 9
    else:
        await work(*arguments)

    async def open_turns(token):
        task = await cleancut("task", "show", token, "--json")
        assert task["unanswered"] == []
        turns = (turn for turn in task["turns"] if turn["outcome"] == "open")
        return [
            {step["kind"]: "in-doubt" if step["how"] == "in-doubt" else step["state"] for step in turn["steps"]}
            for turn in turns
        ]

    asks = [{"call": "done", "step": "done", "question": "open"}]
    assert await open_turns("early") == asks
    assert await open_turns("behind") == [{}]
    assert (await open_turns("doubt"))[0]["step"] == "in-doubt"
    assert "Close late?" in await cleancut("task", "show", "late")
    turns = (await cleancut("task", "show", "clinic", "--json"))["turns"]
    (redacted,) = (turn for turn in turns if turn["agent"] == "clinic/a")
    assert "measles" not in str(redacted)
    if durability == "turn":
        assert await open_turns("late") == await open_turns("commit") == await open_turns("timer") == asks
        assert await open_turns("answered") == await open_turns("broken") == await open_turns("quiet") == []
    if killed:
        shutil.rmtree(next(path for path in (tmp_path / "desk/local").iterdir() if path.is_dir()))
        assert "its log is not in this folder" in await cleancut("task", "show", "early")
        assert "not in this folder" in await cleancut("dead-letters", "list")


async def test_a_stopped_program_names_the_effect_ledger_that_it_cannot_read(tmp_path, cleancut):
    async with Participant(hosts=KINDS, folder=tmp_path / "desk", effects=MemoryEffects()) as desk:
        await desk.ingest("claim/a", Case("a"), token="a")
        await until(desk.questions)
    for command in ("task show a", "questions list"):
        assert "read only while it runs" in await cleancut(*command.split())
    assert "Close a?" in await cleancut("task", "show", "a")


async def test_commands_that_show_an_undone_epoch_say_so(tmp_path, cleancut):
    async with Participant(Budget("main"), folder=tmp_path / "desk") as desk:
        for name in ("first", "second"):
            await desk.call("budget/main", Case(name))
            await cleancut("epoch", "trigger", "--name", name)
        for back, undone in (("first", [["second"]]), ("second", [])):
            await cleancut("epoch", "restore", back, "--yes")
            epochs = (await cleancut("epoch", "list", "--named", "--json"))["epochs"]
            assert [epoch["names"] for epoch in epochs if epoch["undone"]] == undone
            for command in ("list --named", "show second", "state second budget/main", "diff first second"):
                assert ("undone" in await cleancut("epoch", *command.split())) == bool(undone), command


async def test_a_fork_lists_only_a_question_that_takes_its_answer(tmp_path, cleancut):
    async with Participant(hosts=KINDS, folder=tmp_path / "desk") as desk:
        await desk.ingest("claim/a", Case("a"))
        (original,) = await until(desk.questions)
    await cleancut("epoch", "export", "latest", "--out", tmp_path / "desk.cleancut")
    await cleancut("epoch", "import", "--trust", tmp_path / "desk.cleancut", "--into", tmp_path / "try", at=())
    async with Participant(hosts=KINDS, folder=tmp_path / "try") as fork:
        (question,) = await until(fork.questions)
        assert question.token != original.token
        assert sum(len(host.questions) for host in fork._program.roster.hosts) == 1
        await fork.answer(question.token, True)
        await fork.wait_idle()
