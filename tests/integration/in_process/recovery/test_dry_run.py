"""Participants on a fork's store: nothing is charged and no sink is touched, whatever the program says."""

from __future__ import annotations

import json
from itertools import islice
from typing import TYPE_CHECKING, ClassVar

import msgspec
import pytest

from participant import Agent, Backoff, Context, Retry, handler, value
from participant.effects.backend import MemoryEffects
from participant.effects.entries import Entry, Kind, State, effect_token
from participant.logs.inputs import process_message_ids
from protocol import DryRun
from protocol.errors import ConfigError, ObjectCorrupt
from protocol.outputs.output import FencingToken
from protocol.restore.forks import FORK_KEY
from protocol.storage.memory import MemoryStore
from tests.integration.fleet import CLUSTER, Fleet
from tests.integration.in_process.recovery.fork_rig import (
    Charge,
    Teller,
    UntouchedSink,
    coordinator_that_knows_of_no_fork,
    fork_store,
)
from tests.support.waiting import until

__all__ = ["coordinator_that_knows_of_no_fork"]  # Imported fixtures.

if TYPE_CHECKING:
    from pathlib import Path


async def test_steps_are_refused_and_outputs_are_recorded_once(tmp_path: Path) -> None:
    teller = Teller("main")
    async with Fleet("memory", tmp_path, store=fork_store()) as fleet:
        one = await fleet.join("p1", teller, sinks=[UntouchedSink("receipts")], local=str(tmp_path / "local"))
        assert one.dry_run
        await one.wait_member()
        await one.ingest("teller/main", Charge(5), token="order-1")
        await until(lambda: teller.refused == 1)
        assert teller.calls == []
        assert teller.charged == 0
        await fleet.coordinator.epoch("test")
        noted = tmp_path / "local" / ".forks" / CLUSTER / "p1" / "dry-run" / "receipts.jsonl"
        await until(lambda: noted.exists() and noted.read_bytes())
        (line,) = [json.loads(text_line) for text_line in noted.read_text().splitlines()]
        assert line["agent"] == "teller/main"
        assert line["value"] == {"cents": 5}
        assert not (tmp_path / "local" / "p1").exists(), "the original's own folder is not touched"


async def test_a_result_that_the_original_recorded_at_the_same_position_is_taken(tmp_path: Path) -> None:
    known = MemoryEffects()
    teller = Teller("main")
    async with Fleet("memory", tmp_path, store=fork_store()) as fleet:
        one = await fleet.join("p1", teller, sinks=[UntouchedSink("receipts")], effects=known)
        await one.wait_member()
        await one.ingest("teller/main", Charge(5))
        await until(lambda: teller.refused == 1)
        # What the original's own ledger says, had it come to this position.
        _, message = islice(process_message_ids(one._boot_id), 2)
        place = effect_token("original", "teller/main", message, Kind.STEP, "charge", 0)
        before = FencingToken("p1", 1, 1)
        entry = Entry(place, Kind.STEP, "teller/main", message, "charge", 0, b"", "", b"", "p1", 1, 1, b"c", 1)
        await known.claim(entry, before)
        await known.end(place, before, b"c", State.DONE, result=msgspec.msgpack.encode(9))
        await one.ingest("teller/main", Charge(9))
        await until(lambda: teller.charged == 9 or teller.refused == 2)
        assert teller.calls == []
        assert list(known.ledger.entries) == [place], "the original's ledger is only read"
        assert known.ledger.fence.incarnation <= 1


class Keyed(Agent, kind="keyed"):
    """Has an order charged once, whatever message asks for it."""

    receipts = value(int, default=0)
    charged: ClassVar[list[int]] = []

    @handler
    async def on_charge(self, ctx: Context, charge: Charge) -> None:
        self.receipts += await ctx.step(self.charge, charge.cents, key="order-1")

    async def charge(self, cents: int) -> int:
        self.charged.append(cents)
        return 7


async def test_a_fork_sees_the_originals_steps_on_the_same_machine(tmp_path: Path) -> None:
    local = str(tmp_path / "local")
    async with Fleet("memory", tmp_path) as original:
        one = await original.join("p1", Keyed("main"), local=local)
        await one.wait_member()
        await one.ingest("keyed/main", Charge(5))
        await one.wait_idle()
        identity = original.coordinator.identity
    before = sorted((tmp_path / "local" / "p1").rglob("*"))
    async with Fleet("memory", tmp_path, store=fork_store(origin_identity=identity)) as fleet:
        agent = Keyed("main")
        two = await fleet.join("p1", agent, local=local)
        await two.wait_member()
        await two.ingest("keyed/main", Charge(5))
        await two.wait_idle()
        assert agent.receipts == 7
        assert Keyed.charged == [5]
    assert sorted((tmp_path / "local" / "p1").rglob("*")) == before


async def test_a_store_whose_fork_document_is_wrong_is_not_used(tmp_path: Path) -> None:
    store = fork_store(cluster="another")
    async with Fleet("memory", tmp_path, store=store) as fleet:
        with pytest.raises(ConfigError, match="belongs to cluster another"):
            await fleet.join("p1", Teller("main"))
    broken = MemoryStore(CLUSTER)
    broken.put(FORK_KEY, b"{}")
    async with Fleet("memory", tmp_path, store=broken) as fleet:
        with pytest.raises(ObjectCorrupt, match=r"fork\.json"):
            await fleet.join("p1", Teller("main"))


@pytest.mark.parametrize("do_repeatable", [False, True])
async def test_a_fork_may_do_repeatable_steps_and_never_does_others(tmp_path: Path, do_repeatable: bool) -> None:
    """An agent in a fork tries a repeatable, an idempotent and a plain step.

    The repeatable one fails once, to show that its retry is allowed too. The others would change the outside world.
    """
    done = []
    refused = []

    async def act(what: str) -> None:
        done.append(what)
        if done == ["repeatable"]:
            raise ConnectionError("the step is tried again")

    class Asker(Agent, kind="asker"):
        @handler
        async def on_charge(self, ctx: Context, charge: Charge) -> None:
            retry = Retry(attempts=2, backoff=Backoff(first=0))
            for what, how in {
                "repeatable": {"repeatable": True, "retry": retry},
                "idempotent": {"idempotent": True},
                "plain": {},
            }.items():
                try:
                    await ctx.step(act, what, **how)
                except DryRun:
                    refused.append(what)

    store = fork_store(do_repeatable=True) if do_repeatable else fork_store()
    async with Fleet("memory", tmp_path, store=store) as fleet:
        one = await fleet.join("p1", Asker("main"), local=str(tmp_path / "local"))
        await one.wait_member()
        await one.ingest("asker/main", Charge(5))
        await until(lambda: "plain" in refused)
    assert done == ["repeatable", "repeatable"] * do_repeatable
    assert refused == ["repeatable"] * (not do_repeatable) + ["idempotent", "plain"]
