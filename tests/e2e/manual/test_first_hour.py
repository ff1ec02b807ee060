"""What somebody with a program in one folder is told when things go wrong."""

import asyncio
import json
import re
import shlex
import socket
import sys

import click
import pytest

from cleancut import CallTimeout, Participant, Refused
from coordinator.cli.arguments import settings
from coordinator.cli.root import run
from tests.e2e.manual.first_hour import KINDS, Claim, Desk, not_overdrawn
from tests.support.waiting import until

FOLDER = "ann's desk"
TASK = "-claim 1"
OF_CLUSTERS = re.compile(r"\b(terms?|incarnations?|topolog\w+|members?)\b", re.IGNORECASE)
LOOKS = ("status", "doctor", "agent list", "rules list", "epoch list", "epoch show latest", "epoch why latest")


@pytest.fixture
def cleancut(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)

    async def said(words, *, place=("--dir", FOLDER), codes=(0,)):
        code = await asyncio.to_thread(run, [*place, *shlex.split(words)])
        out, err = capsys.readouterr()
        assert code in codes, (words, out, err)
        return json.loads(out) if "--json" in words else out + err

    return said


def program():
    return Participant(Desk("main"), hosts=KINDS, rules=[not_overdrawn], folder=FOLDER)


async def go_wrong(desk, cleancut):
    async def rule_is(state):
        return (await cleancut("rules list --json"))["rules"][0]["state"] == state

    async def all_is_wrong():
        return len((await cleancut("status --json"))["problems"]) == 5

    await cleancut("epoch trigger")
    await until(lambda: rule_is("held"))
    await desk.call("desk/main", Claim(70), token=TASK)
    await cleancut("epoch trigger")
    await until(all_is_wrong)


async def follow(said, cleancut):
    """What the commands in a text print, if they are run as they stand."""
    commands = dict.fromkeys(re.findall(r"`cleancut (.*?)`", said))
    assert all("--dir" in command for command in commands), commands
    return "".join([await cleancut(command, place=()) for command in commands])


async def test_each_waiting_item_links_to_its_task_and_each_printed_command_runs(cleancut, caplog):
    async def look():
        for name, key in (("questions", "questions"), ("steps", "effects"), ("dead-letters", "dead_letters")):
            (row,) = (await cleancut(f"{name} list --json"))[key]
            assert row["task"] == TASK
        letter = await cleancut(f"dead-letters show {row['id'][:6]}")
        assert re.search(r'last\):\n +File "[^/]\S*.py", line \d+, in on_claim\n +return claim.cents // 0', letter)
        assert "desk/main: Claim" in await follow(letter.partition("try again")[0], cleancut)
        assert TASK in await follow(await cleancut("rules list"), cleancut)
        said = "".join([await cleancut(command, codes=(0, 1)) for command in LOOKS])
        assert not OF_CLUSTERS.search(said), said
        return said

    async with program() as desk:
        await go_wrong(desk, cleancut)
        said = await look()
        logged = caplog.text
        assert "WAITS  payout/o'neil needs your decision." in said
        followed = await follow(said, cleancut)
        for words in ("raised ConnectionError, so it may or may not have happened", "is resumed", "retried 1"):
            assert words in followed
        assert "transfer of payout/o'neil" in await follow(logged, cleancut)
        assert not OF_CLUSTERS.search(await cleancut("events --since 0 --count 8"))
        older = (await cleancut("epoch list --limit=1 --before=3")).partition("older ones: cleancut")[2]
        assert "--dir" in older
        assert re.search(r"\n +1  committed", await cleancut(older, place=()))
    assert "ZeroDivisionError" in await follow(await look(), cleancut)


async def test_decision_shows_the_next_call_and_a_wrong_answer_shows_the_expected_type(cleancut, monkeypatch):
    async with program() as desk:
        await desk.call("desk/main", Claim(7))
        await until(lambda: desk.parked and desk.questions())
        wrong = f"""questions answer {desk.questions()[0].token} '{{"amount": "1,10"}}'"""
        assert await cleancut(wrong, codes=(2,)) == "cleancut: Amount must be a number such as 1.10.\n"
        with pytest.raises(CallTimeout, match="may or may not have happened"):
            await desk.call("payout/o'neil", Claim(1), timeout=0.3)
        with pytest.raises(Refused, match="It has: desk/main, careless/NAME"):
            await desk.call("desk/mian", Claim(1))

        (turn,) = desk.parked
        for stream in (sys.stdin, sys.stderr):
            monkeypatch.setattr(stream, "isatty", lambda: True)
        monkeypatch.setattr(click.termui, "visible_prompt_func", lambda _: "")
        said = await cleancut(f"steps settle {turn.token} --did-not-happen", codes=(6,))
        assert "payout/o'neil will call transfer('DE1', 7) now" in said
        assert desk.parked[0] is turn
        monkeypatch.setattr(click.termui, "visible_prompt_func", lambda _: "y")
        assert "will not call transfer again" in await cleancut(f"""steps settle {turn.token} --result '"r1"'""")
        await until(lambda: not desk.parked)


async def test_missing_folder_argument_is_suggested(cleancut, monkeypatch):
    async with program():
        with socket.socket() as nobody:
            nobody.bind(("127.0.0.1", 0))
            monkeypatch.setattr(settings, "ADDRESS_DEFAULT", f"127.0.0.1:{nobody.getsockname()[1]}")
            said = await cleancut("agent list", place=(), codes=(5,))
            assert "desk/main" in await follow(said, cleancut)
