"""``cleancut check`` reads the effect ledger that release 0.8.0 has left in PostgreSQL, and tells what will stop."""

import json
import re
import subprocess
import sys

import pytest

from tests.e2e.deploys.two_releases import LAST_RELEASE, extract
from tests.support.clusters.cli_cluster import ENVIRONMENT, ROOT

pytestmark = pytest.mark.timeout(600)

PROGRAM = '''
import asyncio
import sys
from contextlib import suppress

from cleancut import Agent, Context, Participant, Say, handler


async def read_price() -> int:
    return 5


async def read_stock() -> int:
    return 1


async def reserve(token: str) -> None:
    pass


async def look_up_rates() -> None:
    raise ConnectionError("the rates are unavailable")


async def look_up_news() -> None:
    raise ConnectionError("the news is unavailable")


class Quote(Agent, kind="quote"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        await ctx.step(read_price, idempotent=True)
        with suppress(ConnectionError):
            await ctx.step(look_up_rates)


class Declared(Agent, kind="declared"):
    """Its steps look like those of `Quote`, and need no change."""

    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        await ctx.step(read_stock, repeatable=True)
        await ctx.step(reserve, idempotent=True)
        with suppress(ConnectionError):
            await ctx.step(look_up_news, repeatable=True)


HOSTS = [Quote, Declared]


async def main(url):
    async with Participant(hosts=HOSTS, database=url, strict=0) as participant:
        await participant.wait_member()
        for kind in HOSTS:
            await participant.call(f"{kind.kind}/1", Say("go"))


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
'''


def python(code, folder, *arguments):
    variables = ENVIRONMENT | {"PYTHONPATH": str(code)}
    command = [sys.executable, *arguments]
    done = subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_check_warns_of_a_caught_error_and_an_idempotent_read_in_finished_turns(log_url, tmp_path):
    old_code = tmp_path / "release"
    extract(LAST_RELEASE, old_code)
    (tmp_path / "shop.py").write_text(PROGRAM)
    python(old_code, tmp_path, "shop.py", log_url)

    output = python(ROOT, tmp_path, "-m", "cleancut", "check", "--app", "shop:HOSTS", "--database", log_url, "--json")

    findings = [
        (finding["level"], finding["agent"], *re.search(r"step (\w+).*\[check: (.*)\]", finding["text"]).groups())
        for finding in json.loads(output)["findings"]
    ]
    assert sorted(findings) == [
        ("warning", "quote/1", "look_up_rates", "known-outcome"),
        ("warning", "quote/1", "read_price", "idempotent-effect"),
    ]
