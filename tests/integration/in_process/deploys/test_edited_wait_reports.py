"""What ``cleancut check`` and a run's status say about waits that were edited along with an upgrade."""

import asyncio
import shutil
import sys
from types import ModuleType

import pytest

from cleancut import Participant
from participant.state.warn_once import warn_once
from participant.testing.check.run import Check
from protocol.restore.last_program import read_last_program
from tests.support.old_turns import as_earlier_release
from tests.support.waiting import until

PROGRAM = """
from dataclasses import dataclass
from cleancut import WorkflowContext, workflow

@dataclass
class Receipt:
    cents: int = 0

reached = []

@workflow
async def expense(ctx: WorkflowContext) -> None:
    await ctx.receive(Receipt)
    await ctx.ask("Manager?", intent=5)
    await ctx.ask("Finance?", intent=5)
    reached.append(True)
    await ctx.sleep("1d")
"""
MANAGER = 'await ctx.ask("Manager?", intent=5)'
LEGAL_FIRST = MANAGER, f'await ctx.ask("Legal?", intent=5); {MANAGER}'
EDITS = {
    "removed question": ((MANAGER, "pass"), []),
    "added question": (LEGAL_FIRST, [("problem", "takes the answer to another question")]),
    "unreached question": ((MANAGER, f"await ctx.receive(Receipt); {MANAGER}"), [("untried", "Manager?")]),
    "renamed field": (("cents", "amount"), [("problem", "renamed-field")]),
    "longer sleep": (("1d", "30d"), []),
}


def load(monkeypatch, source):
    app = ModuleType("expenses")
    monkeypatch.setitem(sys.modules, "expenses", app)
    exec(source, vars(app))
    return app


async def run_until_sleep(app, folder):
    with as_earlier_release():
        await _run_until_sleep(app, folder)


async def _run_until_sleep(app, folder):
    async with Participant(hosts=[app.expense], folder=folder) as team:
        await team.client.start(app.expense, "1")
        await team.ingest("expense/1", app.Receipt(5))
        for text in ("Manager?", "Finance?"):
            await until(lambda text=text: [asked.question for asked in team.questions()] == [text])
            await team.answer(team.questions()[0].token, True)
        await until(lambda: app.reached)


async def findings_for(app, tmp_path):
    copy = shutil.copytree(tmp_path / "data", tmp_path / "copy")
    warn_once.cache_clear()

    options = {"allow_unclaimed": False, "allow_cloudpickle": False, "seconds": 30, "run_nodes": False}
    check = Check([app.expense], effects=None, **options)
    report = await asyncio.to_thread(check.of_copy, copy, read_last_program(copy))
    return report.findings


async def test_check_passes_the_removal_of_the_last_answered_question(tmp_path, monkeypatch):
    # No later event makes the replay drop that answer.
    await run_until_sleep(load(monkeypatch, PROGRAM), tmp_path / "data")
    app = load(monkeypatch, PROGRAM.replace('await ctx.ask("Finance?", intent=5)', "pass"))

    assert await findings_for(app, tmp_path) == []


@pytest.mark.parametrize(("edit", "expected"), EDITS.values(), ids=EDITS)
async def test_check_reports_each_edit_once(tmp_path, monkeypatch, edit, expected):
    await run_until_sleep(load(monkeypatch, PROGRAM), tmp_path / "data")

    findings = await findings_for(load(monkeypatch, PROGRAM.replace(*edit)), tmp_path)

    assert len(findings) == len(expected), findings
    for finding, (level, words) in zip(findings, expected, strict=True):
        assert finding.level == level
        assert words in finding.text


async def test_the_status_of_a_held_run_gives_the_reason(tmp_path, monkeypatch, caplog):
    await run_until_sleep(load(monkeypatch, PROGRAM), tmp_path)
    app = load(monkeypatch, PROGRAM.replace(*LEGAL_FIRST))

    async with Participant(hosts=[app.expense], folder=tmp_path) as team:
        run = await team.client.start(app.expense, "1")
        await until(lambda: "is waiting for compatible code" in caplog.text)
        (wait,) = (await run.status()).waits

    assert wait.kind == "code"
    assert "ctx.patched" in wait.what
