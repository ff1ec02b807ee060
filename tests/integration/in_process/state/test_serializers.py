"""The serializer json, redaction, and pickles of another Python, through real epochs."""

import datetime
from dataclasses import dataclass
from typing import Any
from zoneinfo import ZoneInfo

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from participant import Agent, Context, DeadLetter, handler, keyed, value
from participant.agents.persistence.loading import load_fields, scratch_agent
from participant.snapshots.loading import read_fields
from participant.state.encoding import serializers
from participant.testing import Cluster
from protocol.epochs.json_form import from_json, to_json
from protocol.errors import RecoveryError
from protocol.offline.reader import EpochReader
from protocol.offline.verify import verify_epoch
from protocol.restore.plan import restore_plan, saved_agents

NOON = datetime.datetime(2030, 1, 1, 12, tzinfo=ZoneInfo("Europe/Berlin"))
LEAVES = st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.floats(allow_nan=False) | st.text()
LEAVES |= st.binary() | st.sampled_from(["$bytes", "$pairs", '{"$', NOON, float("nan")])
KEYS = LEAVES | st.tuples(LEAVES, LEAVES)


@given(st.recursive(LEAVES, lambda inner: st.lists(inner) | st.dictionaries(KEYS, inner), max_leaves=8))
def test_json_loses_nothing(plain):
    data = msgspec.msgpack.encode(plain)
    assert from_json(to_json(data), "x") == data


@dataclass(frozen=True)
class Say:
    text: str


class Diary(Agent, kind="diary", serializer="json"):
    lines = value(list[str], default=[])
    by_number = value(dict[int, bytes], default={})
    by_record = value(dict[Say, int], default={})
    noon = value(datetime.datetime, default=NOON)
    blob = value(bytes, default=bytes(100_000))
    never = value(int)
    days = keyed(tuple[int, str], Say)

    async def on_start(self, ctx: Context) -> None:
        self.lines = [f"line {n}\n" for n in range(5000)]
        self.by_number = dict.fromkeys(range(500), b"\xff")
        self.by_record = {Say("noon"): 12}
        self.days.update({(n, "é"): Say(f"day {n}") for n in range(50)})

    @handler
    def on_say(self, ctx: Context, say: Say) -> None:
        self.lines.insert(7, say.text)
        self.days[0, "é"] = say
        del self.days[1, "é"]


class PackedDiary(Diary, kind="diary", serializer="msgpack"):
    pass


def packs(store):
    return b"".join(store.get(key, size_max=1 << 30) for key in store.list("packs/"))


def loaded(cls, reader, agent):
    copy = scratch_agent(cls, agent)
    load_fields(copy, read_fields(reader.agent_snapshot(agent), reader.read), 1, serializers.allow_own_pickle())
    return copy


def fate(cls, reader):
    return restore_plan(reader.manifest, saved_agents(reader), [cls.__cleancut_code__()]).agents[0]


@pytest.mark.parametrize("cls", [Diary, PackedDiary])
async def test_json_is_readable_costs_what_changed_and_needs_no_migration(cls):
    async with Cluster(diary := cls("a")) as cluster:
        await cluster.epoch()
        before = len(packs(cluster.store))
        await cluster.send("diary/a", Say("hello"))
        await cluster.idle()
        await cluster.epoch()
    assert len(packs(cluster.store)) - before < 4_000
    assert ('\n[[[0,"é"],{"text":"hello"}]]\n'.encode() in packs(cluster.store)) == (cls is Diary)
    assert verify_epoch(cluster.store, 2, None).findings == ()
    reader = EpochReader.open(cluster.store, 2)
    assert reader.state("diary/a").fields["lines"][6:8] == ["line 6\n", "hello"]
    assert reader.state("diary/a").fields["by_record"] == {(("text", "noon"),): 12}
    for other in (Diary, PackedDiary):
        assert fate(other, reader).fate == "matched"
        copy = loaded(other, reader, "diary/a")
        for name in ("lines", "by_number", "by_record", "noon", "blob", "days"):
            assert getattr(copy, name) == getattr(diary, name)


def without_key(account):
    if account.pop("key", "") == "sk-bad":
        raise ValueError("sk-bad")
    return account


@pytest.mark.parametrize("serializer", serializers.SERIALIZERS)
async def test_only_the_turn_that_sets_a_secret_sees_it(serializer, caplog):
    class Login(Agent, kind="login", serializer=serializer):
        failure = DeadLetter()
        last = value(dict[str, str], default={}, redact=without_key)
        accounts = keyed(int, dict[str, str], redact=without_key)

        @handler
        def on_say(self, ctx: Context, say: Say) -> int:
            self.last["key"] = self.last.get("key", "") + say.text
            self.accounts[1] = {"user": "ann", "key": say.text}
            return len(self.last["key"] + self.accounts[1]["key"])

    async with Cluster(Login("a")) as cluster:
        assert [await cluster.call("login/a", Say("sk-123")) for _ in range(2)] == [12, 12]
        await cluster.restore(await cluster.epoch())
        assert cluster["login/a"].last == {}
        assert cluster["login/a"].accounts[1] == {"user": "ann"}
        await cluster.send("login/a", Say("sk-bad"))
        await cluster.idle()
        assert "redact function raised ValueError" in cluster.dead_letters[0].reason
        assert "sk-bad" not in caplog.text


async def test_only_the_bytecode_of_another_python_is_refused_and_a_plan_says_so(monkeypatch):
    class Rules(Agent, kind="rules", serializer="cloudpickle"):
        rule = value(Any, default=1)

        async def on_start(self, ctx: Context) -> None:
            self.rule = range(3) if self.name == "data" else lambda: 3

    with monkeypatch.context() as patched:
        patched.setattr(serializers, "THIS_PYTHON", "cpython 3.11")
        async with Cluster(Rules("data"), Rules("code")) as cluster:
            await cluster.idle()
            await cluster.epoch()
    reader = EpochReader.open(cluster.store, 1)
    assert loaded(Rules, reader, "rules/data").rule == range(3)
    with pytest.raises(RecoveryError, match=r"rules/code: rule cannot be loaded: the code of .*<lambda>"):
        loaded(Rules, reader, "rules/code")
    (note,) = restore_plan(reader.manifest, saved_agents(reader), [Rules.__cleancut_code__()]).notes
    assert "kind rules have pickles of cpython 3.11" in note
