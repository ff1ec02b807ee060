"""Under steady load, a folder and a database stop growing, in every category of ``cleancut store usage``."""

import asyncio
import secrets
import time

import pytest

from cleancut import Agent, Context, Say, handler, value
from participant.logs import inputs
from participant.runtime.api.ingress import input_compaction, input_receipts
from participant.runtime.cluster.control import retention
from participant.runtime.lifecycle.wiring import Wiring
from participant.runtime.persistence.disk import log_files
from participant.runtime.persistence.epochs import key_upkeep
from participant.runtime.persistence.ledgers import archiver
from participant.runtime.persistence.ledgers.archive import Archive
from participant.snapshots.keys import retention as key_retention
from tests.integration.with_servers.security.erasure_rig import SHORT_RETENTION
from tests.support.waiting import keys_compacted

ROUNDS = 22
EARLY = range(6, 10)
LATE = range(18, ROUNDS)
ROUNDS_PER_DEPLOY = 4
CALLS = 8
RANDOM_BYTES = 8_000
"""Each message and each result has this much that cannot be compressed. It must dwarf the 5 kB per round that the
coordinator's list of epochs and the audit log add in so short a run."""


async def think(text: str) -> str:
    return text[::-1]


class Desk(Agent, kind="desk"):
    last = value(str, default="")

    @handler
    async def on_say(self, ctx: Context, say: Say) -> str:
        self.last = await ctx.step(think, say.text)
        return self.last


@pytest.mark.thorough(but=["folder-by_age"])
@pytest.mark.parametrize("keep_tokens", ["1m", None], ids=["by_age", "default_with_deploys"])
@pytest.mark.parametrize("site", ["folder", "database"], indirect=True)
async def test_storage_levels_off(site, monkeypatch, keep_tokens):
    # Cleanup works in batches of megabytes and seconds. Scale those down to this load.
    monkeypatch.setattr(log_files, "SEGMENT_BYTES", 32_000)
    monkeypatch.setattr(archiver, "EFFECTS_RECENT", CALLS)
    monkeypatch.setattr(retention, "EXPIRY_PAUSE_NS", 0)
    monkeypatch.setattr(input_compaction, "_COMPACTION_INTERVAL_BYTES", 1)
    monkeypatch.setattr(input_compaction, "MARKS_KEPT", inputs.MARKS_KEPT_TIGHT)
    monkeypatch.setattr(input_receipts, "RECENT_RECEIPTS", CALLS)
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
    monkeypatch.setattr(key_upkeep.KeyClock, "_readings", lambda _: (now, now))
    monkeypatch.setattr(key_upkeep, "KEYS_KEPT_SECONDS", 60)
    monkeypatch.setattr(key_upkeep, "KEYS_DISPLACING", ROUNDS_PER_DEPLOY * CALLS + 1)
    monkeypatch.setattr(key_retention, "_REPLY_BUDGET", 1)

    team = await site.start(hosts=[Desk], keep_tokens=keep_tokens)
    await site.command(f"{SHORT_RETENTION} --kind manual --pause 0s --keep-history 1ms")
    samples = []
    for number in range(ROUNDS):
        now += 60
        if keep_tokens is None and number % ROUNDS_PER_DEPLOY == 1:
            await site.running.aclose()
            team = await site.start(f"worker-{number}", hosts=[Desk])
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

    # A leak of keys is too small to show in the sizes.
    await keys_compacted(team._running().key_upkeep)
    assert CALLS <= team.statistics()["inputs_had"] <= ROUNDS * CALLS * 2 // 3
    for name in ("epochs", "keys and replies", "input", "steps"):
        assert samples[-1][name] >= CALLS * RANDOM_BYTES, name
    # One leaked copy of the payload would add 12 rounds of it. Minima ignore cleanup that is still in progress.
    for name in samples[0]:
        early = min(sample[name] for sample in samples[: len(EARLY)])
        late = min(sample[name] for sample in samples[len(EARLY) :])
        assert late - early < 6 * CALLS * RANDOM_BYTES, (name, [sample[name] for sample in samples])
    assert "Participant(keep_tokens=)" in await site.command("store usage")
