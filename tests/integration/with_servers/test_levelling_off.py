"""Under steady load, a folder and a database stop growing, in every category of ``cleancut store usage``."""

import asyncio
import secrets
import time

import pytest

from cleancut import Agent, Context, Say, handler, value
from participant.logs import inputs
from participant.runtime.api.ingress import input_log
from participant.runtime.cluster.control import retention
from participant.runtime.lifecycle.wiring import Wiring
from participant.runtime.persistence.disk import log_files
from participant.runtime.persistence.epochs.key_upkeep import KeyUpkeep
from participant.runtime.persistence.ledgers import archiver
from participant.runtime.persistence.ledgers.archive import Archive
from tests.integration.with_servers.test_erasure import SHORT_RETENTION, site  # noqa: F401

ROUNDS = 22
EARLY = range(6, 10)
LATE = range(18, ROUNDS)
CALLS = 8
RANDOM_BYTES = 2_000
"""Each message and each result has this much that cannot be compressed."""


async def think(text: str) -> str:
    return text[::-1]


class Desk(Agent, kind="desk"):
    last = value(str, default="")

    @handler
    async def on_say(self, ctx: Context, say: Say) -> str:
        self.last = await ctx.step(think, say.text)
        return self.last


@pytest.mark.thorough(but=["folder"])
@pytest.mark.parametrize("site", ["folder", "database"], indirect=True)
async def test_storage_levels_off(site, monkeypatch):  # noqa: F811
    # Cleanup works in batches of megabytes and seconds. Scale those down to this load.
    monkeypatch.setattr(log_files, "SEGMENT_BYTES", 32_000)
    monkeypatch.setattr(archiver, "EFFECTS_RECENT", CALLS)
    monkeypatch.setattr(retention, "EXPIRY_PAUSE_NS", 0)
    monkeypatch.setattr(input_log, "_TIDY_BYTES", 1)
    monkeypatch.setattr(input_log, "MARKS_KEPT", inputs.MARKS_KEPT_TIGHT)
    monkeypatch.setattr(input_log, "RECENT_RECEIPTS", CALLS)
    connect = Archive._connect

    def connect_with_short_wal(archive):
        database = connect(archive)
        database.execute("PRAGMA wal_autocheckpoint = 1")  # SQLite's default lets that file grow to 4 MB
        return database

    monkeypatch.setattr(Archive, "_connect", connect_with_short_wal)
    monkeypatch.setattr(log_files, "input_segment_bytes", lambda _: 32_000)
    # For idempotency keys a round lasts a minute, whatever the speed of the machine.
    now = int(time.time())
    monkeypatch.setattr(Wiring, "_wall_seconds", lambda _: now)
    monkeypatch.setattr(KeyUpkeep, "_now", lambda _: now)

    team = await site.start(hosts=[Desk], keep_tokens="1m")
    await site.command(f"{SHORT_RETENTION} --kind manual --pause 0s --keep-history 1ms")
    samples = []
    for number in range(ROUNDS):
        now += 60
        calls = (
            team.call(f"desk/{desk}", Say(secrets.token_hex(RANDOM_BYTES)), token=f"{number}-{desk}")
            for desk in range(CALLS)
        )
        await asyncio.gather(*calls)
        await site.command("epoch trigger")
        await site.command("store gc")
        if number not in (*EARLY, *LATE):
            continue
        usage = await site.command("store usage --json")
        sizes = {row["name"]: row["bytes"] for row in usage["categories"]}
        samples.append({**sizes, "all files and rows": sum(len(data) for _, data in site.stored())})

    for name in ("epochs", "keys and replies", "input", "steps"):
        assert samples[-1][name] >= CALLS * RANDOM_BYTES, name
    # One leaked copy of the payload would add 12 rounds of it. Minima ignore cleanup that is still in progress.
    for name in samples[0]:
        early = min(sample[name] for sample in samples[: len(EARLY)])
        late = min(sample[name] for sample in samples[len(EARLY) :])
        assert late - early < 6 * CALLS * RANDOM_BYTES, (name, [sample[name] for sample in samples])
    assert "Participant(keep_tokens=)" in await site.command("store usage")
