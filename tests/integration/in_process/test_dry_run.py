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
from participant.runtime.cluster.control.coordinator_link import CoordinatorLink
from participant.sinks import MemorySink
from protocol import DryRun
from protocol.epochs.documents import canonical_json
from protocol.errors import ConfigError, ObjectCorrupt
from protocol.outputs.output import FencingToken
from protocol.restore.forks import FORK_KEY, Fork, signed_bytes
from protocol.storage.memory import MemoryStore
from tests.integration.fleet import CLUSTER, KEYS, Fleet
from tests.support.waiting import until

if TYPE_CHECKING:
    from pathlib import Path

DIGEST = "b3:" + 64 * "0"


class Charge(msgspec.Struct, frozen=True):
    """An order to charge."""

    cents: int


class Teller(Agent, kind="teller"):
    """Charges, and says so."""

    charged = value(int, default=0)
    refused = value(int, default=0)

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.calls: list[int] = []

    @handler
    async def on_charge(self, ctx: Context, order: Charge) -> None:
        try:
            self.charged += await ctx.step(self.charge, order.cents, diverged="replay")
        except DryRun:
            self.refused += 1
        ctx.emit("receipts", {"cents": order.cents})

    async def charge(self, cents: int) -> int:
        self.calls.append(cents)
        return cents


class UntouchedSink(MemorySink):
    """Fails whatever opens it or writes to it."""

    async def open(self, writer):
        raise AssertionError("the original's sink was opened")

    async def deliver(self, writer, outputs):
        raise AssertionError("the original's sink was written to")


def fork_store(**changes) -> MemoryStore:
    """A store that says that its cluster is a fork."""
    store = MemoryStore(CLUSTER)
    fork = Fork(
        **{
            "cluster": CLUSTER,
            "epoch": 7,
            "manifest": DIGEST,
            "incarnation": 1,
            "session": 3,
            "members": 1,
            "started_at": 1,
            "origin_cluster": "original",
            "origin_manifest": DIGEST,
            **changes,
        }
    )
    fork = msgspec.structs.replace(fork, signature=KEYS.sign_manifest(signed_bytes(fork)))
    store.put(FORK_KEY, canonical_json(fork))
    return store


@pytest.fixture(autouse=True)
def coordinator_that_knows_of_no_fork(monkeypatch: pytest.MonkeyPatch) -> None:
    """These forks have no epoch to begin from, so only the participants know what they are."""
    register = CoordinatorLink.register_message
    monkeypatch.setattr(
        CoordinatorLink, "register_message", lambda self: msgspec.structs.replace(register(self), dry_run=False)
    )


async def test_steps_are_refused_and_outputs_are_recorded_once(tmp_path: Path) -> None:
    teller = Teller("main")
    async with Fleet("memory", tmp_path, store=fork_store()) as fleet:
        one = await fleet.join("p1", teller, sinks=[UntouchedSink("receipts")], local=str(tmp_path / "local"))
        assert one.dry_run
        await one.wait_member()
        await one.ingest("teller/main", Charge(5), token="order-1")
        await until(lambda: teller.refused == 1)
        assert (teller.calls, teller.charged) == ([], 0)
        await fleet.coordinator.epoch("test")
        noted = tmp_path / "local" / ".forks" / CLUSTER / "p1" / "dry-run" / "receipts.jsonl"
        await until(lambda: noted.exists() and noted.read_bytes())
        (line,) = [json.loads(text_line) for text_line in noted.read_text().splitlines()]
        assert (line["agent"], line["value"]) == ("teller/main", {"cents": 5})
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
        assert (agent.receipts, Keyed.charged) == (7, [5])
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
    done, refused = [], []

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
