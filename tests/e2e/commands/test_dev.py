"""``cleancut dev`` as a developer uses it: make mistakes, save fixes, and stop in the debugger."""

import asyncio
import os
import re
import signal
import subprocess
import sys
from contextlib import suppress

import aiohttp
import pytest

from cleancut import CallFailed, Client, ConfigError, Say
from cleancut.dev_worker import participant_for
from coordinator.cli.exits import Exit
from coordinator.cli.root import run
from tests.support.waiting import until

pytestmark = pytest.mark.timeout(300)

SHOP = """
from cleancut import Agent, Context, Say, handler, value
from cleancut.sinks import MemorySink

def charge(order: str) -> None:
    print("charged", order)

class Desk(Agent, kind="desk"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> int:
        return await ctx.call(say.text, say)

class Till(Agent, kind="till"):
    orders = value(int, default=0)

    @handler
    async def on_say(self, ctx: Context, say: Say) -> int:
        await ctx.step(charge, say.text)
        if say.text == "debug":
            breakpoint()
        self.orders += 1
        ctx.emit("sales", say.text)
        return self.ordres

agents = [Desk("main"), Till, MemorySink("sales")]
"""
FIXED = SHOP.replace("ordres", "orders")


class Terminal:
    def __init__(self, project, options):
        self._project = project
        self.folder = project / ".cleancut/dev"
        self.save("def broken(:")
        with (project / "output").open("w") as output:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "cleancut", "dev", "shop:agents", "--port=0", "--no-open", *options],
                cwd=project,
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
                bufsize=0,
                start_new_session=True,
            )

    @property
    def output(self):
        return (self._project / "output").read_text()

    def save(self, source):
        (self._project / "shop.py").write_text(source)

    async def shows(self, pattern):
        return await until(lambda: re.search(pattern, self.output, re.DOTALL), pattern)


@pytest.fixture
def terminal(tmp_path, request):
    terminal = Terminal(tmp_path, getattr(request, "param", ()))
    with terminal.process:
        yield terminal
        with suppress(ProcessLookupError):
            os.killpg(terminal.process.pid, signal.SIGKILL)
    sys.stdout.write(terminal.output)


async def test_edits_fix_failed_messages_and_the_debugger_delays_a_reload(terminal):
    await terminal.shows("SyntaxError.*waiting for an edit")
    terminal.save(SHOP)
    await terminal.shows("ready:")
    page, code = (await terminal.shows(r"(http://\S+)/#login=(\S+)")).groups()
    async with Client(folder=terminal.folder) as client, aiohttp.ClientSession(page) as browser:
        login = await (await browser.post("/ui/login", json={"code": code})).json()
        with pytest.raises(CallFailed, match=r"AttributeError.*ordres"):
            await client.call("desk/main", Say("till/1"), token="first")
        await terminal.shows("return self.ordres")

        terminal.save(FIXED)
        await terminal.shows("failed messages retried: 2")
        assert await client.call("desk/main", Say("till/1"), token="first") == 1
        assert terminal.output.count("charged till/1") == 1
        with pytest.raises(CallFailed, match="the kind tlil"):
            await client.call("desk/main", Say("tlil/1"))

        debugged = asyncio.create_task(client.call("till/1", Say("debug"), timeout=200))
        await terminal.shows(r"\(Pdb\)")
        terminal.save(FIXED + "# edited\n")
        await terminal.shows("waiting for the debugger")
        terminal.process.stdin.write(b"p self.orders + 41\nc\n")
        await terminal.shows(r"\b42\n.*ready:")
        assert await debugged == 2
        status = await browser.get("/v1/status", headers={"Authorization": f"Bearer {login['key']}"})
        assert status.status == 200, "the page's login outlives reloads"

    os.killpg(terminal.process.pid, signal.SIGINT)
    await until(lambda: terminal.process.poll() is not None)
    assert terminal.process.returncode == 0
    with pytest.raises(ProcessLookupError):
        os.killpg(terminal.process.pid, 0)


@pytest.mark.parametrize("terminal", [(), ("--strict", "3")], indirect=True)
async def test_the_checks_apply(terminal):
    await terminal.shows("SyntaxError.*waiting for an edit")
    terminal.save(FIXED.replace("self.orders += 1", "self.order = 1"))
    await terminal.shows("ready:")
    async with Client(folder=terminal.folder) as client:
        with pytest.raises(CallFailed, match="undeclared-attribute"):
            await client.call("till/1", Say("tea"))


@pytest.mark.parametrize("value", ["0", "1", "2", "4", "yes please"])
def test_another_value_of_strict_is_refused_with_the_upgrade_step(value, capsys):
    assert run(["dev", "shop:agents", "--strict", value]) == Exit.USAGE
    assert "repeatable" in capsys.readouterr().err


@pytest.mark.parametrize("terminal", [("--new-kind", "register")], indirect=True)
async def test_an_edit_replaces_a_used_kind_only_with_a_declared_one(terminal):
    await terminal.shows("SyntaxError.*waiting for an edit")
    terminal.save(FIXED)
    await terminal.shows("ready:")
    async with Client(folder=terminal.folder) as client:
        assert await client.call("till/1", Say("tea")) == 1
        terminal.save(FIXED.replace('kind="till"', 'kind="counter"'))
        await terminal.shows("cleancut dev --new-kind.*renamed-kind.*waiting for an edit")
        terminal.save(FIXED.replace('kind="till"', 'kind="register"'))
        await terminal.shows("renamed-kind.*ready:")
        assert await client.call("register/1", Say("tea")) == 1


async def test_an_edit_replaces_an_unused_kind(terminal):
    await terminal.shows("SyntaxError.*waiting for an edit")
    terminal.save(FIXED)
    await terminal.shows("ready:")
    terminal.save(FIXED.replace('kind="till"', 'kind="register"'))
    await terminal.shows("ready:.*ready:")


@pytest.mark.parametrize(("app", "reason"), [([], "holds no agents"), (["Till"], "'Till' is not an agent")])
def test_an_app_without_agents_is_refused(app, reason, tmp_path):
    with pytest.raises(ConfigError, match=reason):
        participant_for(app, str(tmp_path), "")
