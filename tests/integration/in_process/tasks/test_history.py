"""The history, from a handler to the command that shows it."""

import asyncio
import os
import re
import sys
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal

import pytest

from coordinator.cli.root import run
from coordinator.leader import collector
from coordinator.runtime.embedded import service
from participant import (
    Agent,
    Backoff,
    Context,
    DeadLetter,
    Participant,
    Rejected,
    Retry,
    StepFailed,
    current,
    handler,
    keyed,
    report_usage,
    value,
)
from participant.runtime.execution import history as recording
from participant.runtime.persistence.epochs import writer
from participant.testing import Cluster
from protocol.errors import ObjectConflict, StoreError
from protocol.history.names import segments_in
from protocol.history.segments import Segment
from protocol.offline.history import Lookup
from protocol.storage import open_store
from protocol.storage.listing import list_sizes
from tests.support.clusters.cli_cluster import ENVIRONMENT, ROOT
from tests.support.fakes.high_latency_store import DistantStore
from tests.support.waiting import until


@dataclass
class Order:
    item: str
    price: Decimal


@dataclass
class Note:
    text: str


@dataclass
class Label:
    sort: str


def classify(item):
    report_usage(input_tokens=800, output_tokens=90, cost=0.25, model="small-1")
    report_usage(input_tokens=12, output_tokens=5)
    return Label("drink")


class Shop(Agent, kind="shop"):
    sold = value(int, default=0)

    @handler
    async def on_order(self, ctx: Context, order: Order) -> str:
        await ctx.step(classify, order.item)
        await ctx.call("desk/stock", Note("reserve"))
        await ctx.ask("Ship it?", answer=bool)
        self.sold += 1
        ctx.send("desk/post", Note("fail"))
        return "shipped"


class Desk(Agent, kind="desk"):
    failure = DeadLetter()
    count = value(int, default=0)

    @handler
    def on_note(self, ctx: Context, note: Note) -> str:
        self.count += 1
        if note.text == "fail":
            raise ValueError("no address")
        if note.text == "reject":
            raise Rejected("not today \udc80")
        if note.text == "forget":
            ctx.forget()
        return note.text


def without_cards(text):
    return re.sub(r"\d{16}", "[card]", text)


class Support(Desk, kind="support"):
    chats = keyed(str, str, redact=without_cards)


class Clinic(Desk, kind="clinic"):
    notes = value(list[str], default=[], redact=lambda notes: notes[:0])


class Bank(Clinic, kind="bank", history=without_cards):
    pass


class Quiet(Desk, kind="quiet", history=False):
    pass


@pytest.fixture
def notes(cleancut):
    async def of(agent, *more, **where):
        turns = (await cleancut("agent", "history", agent, "--json", *more, **where))["turns"]
        return [
            (turn["message"]["body"].get("text"), *["undone"] * turn["undone"])
            for turn in turns
            if turn["message"]["type"] == "Note"
        ]

    return of


def stored(folder):
    """All records in the store, also those that no reader shows."""
    store = open_store(str(folder / "store"), "shop", writable=False, secret_file=folder / "cluster.secret")
    segments = [Segment(store, segment_name) for segment_name in segments_in(list_sizes(store, "history/"))]
    return repr([segment.turns(block) for segment in segments for block in range(len(segment.spans))])


@pytest.mark.parametrize("durability", ["turn", "epoch"])
async def test_a_task_is_a_tree_over_all_agents_while_it_waits_and_when_the_program_has_ended(
    folder, cleancut, durability
):
    token = "orders/4711 ü"
    async with Participant(Shop("main"), hosts=[Desk], folder=folder, durability=durability) as team:
        call = asyncio.ensure_future(team.call("shop/main", Order("Tee für Jörg", Decimal("4.50")), token=token))
        (question,) = await until(team.questions)
        waiting = await cleancut("task", "show", token)
        assert re.search(r'shop/main: Order .* open for .*question "Ship it\?" open', waiting, re.DOTALL)
        await cleancut("questions", "answer", question.token, "true")
        assert await call == "shipped"
        await team.wait_idle()
        running = await cleancut("task", "show", token, "--json")
    task = await cleancut("task", "show", token, "--json")
    assert task == running
    assert [(turn["agent"], turn["parent"], turn["outcome"]) for turn in task["turns"]] == [
        ("shop/main", None, "committed"),
        ("desk/stock", 0, "committed"),
        ("desk/post", 0, "dead-letter"),
    ]
    assert task["usage"] == {"input_tokens": 812, "output_tokens": 95, "cost": 0.25, "model": "small-1"}
    first = task["turns"][0]
    assert first["message"]["body"] == {"item": "Tee für Jörg", "price": "4.50"}
    assert first["reply"] == "shipped"
    assert [step["result"] for step in first["steps"]] == [{"sort": "drink"}, "reserve", True]
    assert all(step["began_ms"] and step["ended_ms"] for step in first["steps"])
    assert first.get("fields") == (["sold"] if durability == "turn" else None)
    lines = [line[15:] for line in (await cleancut("task", "show", token)).splitlines()[2:] if "changed" not in line]
    assert [re.sub(r" in [\d.]+ m?s", "", line) for line in lines] == [
        'shop/main: Order {"item": "Tee für Jörg", "price": "4.50"} from outside/ingest  committed',
        "  step classify('Tee für Jörg') done: " + '{"sort": "drink"}  [812 tokens in, 95 out, cost 0.25, small-1]',
        '  call Note to desk/stock done: "reserve"',
        '    desk/stock: Note {"text": "reserve"}  committed',
        '      replied "reserve"',
        "  question 'Ship it?' answered by operator: true",
        '  sent Note to desk/post {"text": "fail"}',
        '    desk/post: Note {"text": "fail"}  dead-letter: ValueError: no address',
        '  replied "shipped"',
    ]
    assert f"task {token}" in await cleancut("agent", "history", "desk/stock")
    assert "no turn of 'other'" in await cleancut("task", "show", "other", code=3)


async def test_pages_go_from_memory_into_the_store_and_undone_turns_are_marked(folder, cleancut, notes):
    async with Participant(Desk("a"), folder=folder, durability="epoch") as team:
        await team.call("desk/a", Note("one"))
        await cleancut("epoch", "trigger", "--name", "good")
        await team.call("desk/a", Note("two"))
        with pytest.raises(Rejected):
            await team.call("desk/a", Note("reject"))
        await team.ingest("desk/a", Note("three"))
        await team.wait_idle()
        page = await cleancut("agent", "history", "desk/a", "--limit", 2, "--json")
        assert [turn["outcome"] for turn in page["turns"]] == ["rejected", "committed"]
        assert page["more"] is True
        assert await notes("desk/a", "--before", page["turns"][0]["number"]) == [("one",), ("two",)]
        await cleancut("epoch", "restore", "good", "--yes")
        again = [("two", "undone"), ("reject", "undone"), ("three", "undone"), ("two",), ("reject",), ("three",)]

        async def handled_again():
            return await notes("desk/a") == [("one",), *again]

        await until(handled_again)
    assert await handled_again()
    assert "UNDONE" in await cleancut("agent", "history", "desk/a")


async def test_an_answered_call_is_in_the_history_once_after_a_kill(folder, notes):
    program = (
        f"import asyncio, os; from tests.integration.in_process.tasks.test_history import *\n"
        "async def main():\n"
        f"    async with Participant(Desk('a'), folder={str(folder)!r}) as team:\n"
        "        await team.call('desk/a', Note('stored'))\n"
        "        history = team._running().history\n"
        "        history._write_soon()\n"
        "        await history._writer\n"
        "        await team.call('desk/a', Note('logged'))\n"
        "        os._exit(9)\n"
        "asyncio.run(main())"
    )
    child = await asyncio.create_subprocess_exec(sys.executable, "-c", program, cwd=ROOT, env=ENVIRONMENT)
    assert await child.wait() == 9
    assert "logged" not in stored(folder)
    assert await notes("desk/a") == [("stored",), ("logged",)]
    async with Participant(Desk("a"), folder=folder):
        pass
    assert "logged" in stored(folder)
    assert await notes("desk/a") == [("stored",), ("logged",)]


async def test_secrets_and_huge_values_stay_out_and_a_kind_may_have_no_history(folder, cleancut, notes):
    kinds = [Support, Clinic, Bank, Quiet, Desk]
    async with Participant(hosts=kinds, folder=folder) as team:
        for kind in kinds[:-1]:
            await team.call(f"{kind.kind}/a", Note("mine is 4111111111111111"))
        await team.call("desk/a", Note("x" * 300_000))
    assert await notes("support/a") == await notes("bank/a") == [("mine is [card]",)]
    assert await notes("clinic/a") == await notes("desk/a") == [(None,)]
    assert "left_out_bytes" in await cleancut("agent", "history", "desk/a")
    assert "history=False" in await cleancut("agent", "history", "quiet/a")
    assert "4111111111111111" not in stored(folder)


async def test_a_forgotten_agent_leaves_the_history_and_then_the_store_and_the_backup(
    folder, cleancut, notes, tmp_path
):
    async with Participant(hosts=[Desk], folder=folder) as team:
        for name in ("ann", "bob", "eve"):
            await team.call(f"desk/{name}", Note(f"of {name}"), token=name)
        await cleancut("backup", tmp_path / "backup")
        await team.call("desk/ann", Note("forget"))
        await cleancut("agent", "forget", "desk/eve")
        await team.call("desk/ann", Note("of another"))
        assert [await notes(f"desk/{name}") for name in ("ann", "bob", "eve")] == [[("of another",)], [("of bob",)], []]
        await cleancut("task", "show", "ann", code=3)
    assert "of ann" in stored(folder)
    await cleancut("store", "gc")
    await cleancut("backup", tmp_path / "backup")
    await cleancut("recover", "--from", tmp_path / "backup", at=tmp_path / "back" / "shop")
    for path in (folder, tmp_path / "back" / "shop"):
        assert set(re.findall("of [a-z]+", stored(path))) == {"of bob", "of another"}


async def test_the_commands_of_the_store_know_the_history(folder, cleancut, notes, tmp_path):
    async with Participant(Desk("a"), folder=folder) as team:
        await team.call("desk/a", Note("one"))
    await cleancut("keys", "encrypt")
    async with Participant(Desk("a"), folder=folder) as team:
        await team.call("desk/a", Note("two"))
    await cleancut("keys", "rotate")
    files = sorted((folder / "store/shop/history/turns").iterdir())
    assert {file.read_bytes()[:8] for file in files} == {b"CLCTENC1"}
    assert (await cleancut("store", "usage", "--json"))["history_bytes"] > 0
    await cleancut("store", "copy", folder / "store", tmp_path / "copy")
    files[-1].write_bytes(files[-1].read_bytes()[:-1])
    assert files[-1].name in await cleancut("store", "check", code=4)
    assert files[-1].name in await cleancut("agent", "history", "desk/a")
    await cleancut("store", "copy", folder / "store", tmp_path / "other", code=4)
    await cleancut("store", "copy", tmp_path / "copy", folder / "store", "--repair")
    await cleancut("store", "check")
    assert await notes("desk/a") == [("one",), ("two",)]


async def test_a_folder_that_began_without_a_history_has_none_until_it_is_turned_on(
    folder, cleancut, notes, monkeypatch
):
    with monkeypatch.context() as released:
        released.setattr(service, "POLICY", service.PolicySettings(pause_ns=0))
        async with Participant(Desk("a"), folder=folder):
            pass
    async with Participant(Desk("a"), folder=folder) as team:
        await team.call("desk/a", Note("before"))
        assert "Note from outside/ingest  committed" in await cleancut("agent", "history", "desk/a")
        assert "--keep-history" in await cleancut("task", "show", "any", code=6)
        await cleancut("policy", "set", "--keep-history", "7d")
        await team.call("desk/a", Note("after"))
    assert await notes("desk/a") == [("after",)]
    await cleancut("policy", "set", "--keep-history", "0s")
    await cleancut("store", "gc")
    assert stored(folder) == "[]"


class Planner(Agent, kind="planner"):
    @handler
    async def on_note(self, ctx: Context, note: Note) -> None:
        async def plan():
            report_usage(cost=1)
            return await current().step(classify, note.text)

        await ctx.step(plan, repeatable=True)


async def test_a_step_is_paid_once_also_inside_another_and_after_a_rollback(folder, cleancut):
    async with Participant(Planner("a"), folder=folder, durability="epoch") as team:
        await cleancut("epoch", "trigger", "--name", "before")
        await team.ingest("planner/a", Note("tea"), token="plan")
        await team.wait_idle()
        await cleancut("epoch", "restore", "before", "--yes")

        async def done_again():
            task = await cleancut("task", "show", "plan", "--json")
            return [turn["outcome"] for turn in task["turns"]] == ["committed"] * 2 and task

        task = await until(done_again)
    assert [(turn["undone"], len(turn["steps"])) for turn in task["turns"]] == [(True, 2), (False, 2)]
    assert [row["usage"]["cost"] for row in (task, *task["turns"])] == [1.25] * 3
    assert "inner step classify('tea')" in await cleancut("task", "show", "plan")


async def refuse(card):
    raise ValueError(f"no money on {card} \udc80")


async def never(name, begun):
    begun.set()
    await asyncio.Event().wait()


class Unlucky(Agent, kind="unlucky", history=without_cards):
    failure = Retry(attempts=2, backoff=Backoff(first=0.001), then=DeadLetter())
    dies = False

    @handler
    async def on_note(self, ctx: Context, note: Note) -> None:
        begun = asyncio.Event()
        errors = [OSError("4111111111111111 is busy"), OSError("down")]

        async def flaky():
            if errors:
                raise errors.pop()

        async def winner():
            await begun.wait()

        async def agent():
            with suppress(ValueError):
                await current().step(refuse, "inside", retry=Retry(attempts=1))

        async def last():
            if self.dies:
                os._exit(9)

        with suppress(ValueError):
            await ctx.step(refuse, "4111111111111111", retry=Retry(attempts=1))
        with suppress(TimeoutError):
            await ctx.step(never, "slow", asyncio.Event(), intent=(), timeout=0.001)
        await ctx.step(flaky, idempotent=True, retry=Retry(attempts=3, backoff=Backoff(first=0.001)))
        losers = [
            asyncio.ensure_future(ctx.step(never, "loser", begun, intent=(), name="loser", repeatable=True)),
            asyncio.ensure_future(ctx.ask("Wait?")),
            asyncio.ensure_future(ctx.call("mute/a", Note("loser"))),
        ]
        await ctx.step(winner)
        for task in losers:
            task.cancel()
        await asyncio.wait(losers)
        with suppress(TimeoutError):
            await ctx.call("mute/a", Note("slow"), timeout=0.001)
        with suppress(Rejected):
            await ctx.call("desk/a", Note("reject"))
        await ctx.step(agent, repeatable=True)
        await ctx.step(last, repeatable=True)

    @handler
    async def on_label(self, ctx: Context, label: Label) -> None:
        async def declined():
            await ctx.ask("Go on?")
            raise StepFailed("declined")

        async def late():
            begun.set()
            await given_up.wait()
            report_usage(cost=2)
            return "paid"

        begun = asyncio.Event()
        given_up = asyncio.Event()
        if ctx.attempt == 1:
            loser = asyncio.ensure_future(ctx.step(late))
            await begun.wait()
            loser.cancel()
            await asyncio.wait([loser])
            given_up.set()
            await ctx.ask("Is it paid?")
        beside = ctx.step(never, "beside", asyncio.Event(), intent=(), repeatable=True)
        await asyncio.gather(beside, ctx.step(declined, repeatable=True))


class Mute(Agent, kind="mute"):
    @handler
    async def on_note(self, ctx: Context, note: Note) -> None:
        await ctx.ask("Anybody?")


def step_lines(shown):
    """Those of the first turn of a task, sorted."""
    lines = (re.sub(r" (in|after) [\d.]+ m?s", " TIME", line[15:]) for line in shown.splitlines())
    return sorted(line.strip() for line in lines if re.match(r"  (inner )?(step|call|question) ", line))


@pytest.mark.thorough(but=["turn-False"])
@pytest.mark.parametrize(("durability", "killed"), [("turn", False), ("turn", True), ("epoch", True)])
async def test_steps_and_calls_that_raise_time_out_lose_or_are_retried_are_listed(folder, cleancut, durability, killed):
    if killed:
        program = (
            f"import asyncio; from tests.integration.in_process.tasks.test_history import *\n"
            "async def main():\n"
            "    Unlucky.dies = True\n"
            f"    async with Participant(hosts=[Unlucky, Mute, Desk], folder={str(folder)!r}, "
            f"durability={durability!r}) as team:\n"
            "        await team.call('unlucky/a', Note('go'), token='go')\n"
            "asyncio.run(main())"
        )
        child = await asyncio.create_subprocess_exec(sys.executable, "-c", program, cwd=ROOT, env=ENVIRONMENT)
        assert await child.wait() == 9
    began_ms = time.time() * 1000
    async with Participant(hosts=[Unlucky, Mute, Desk], folder=folder, durability=durability) as team:
        await team.call("unlucky/a", Note("go"), token="go")
        shown = await cleancut("task", "show", "go")
        turn = (await cleancut("agent", "history", "unlucky/a", "--json"))["turns"][-1]
    undone = "taken from the record, not called again" if durability == "epoch" else ""
    assert step_lines(shown) == [
        "call Note to desk/a failed TIME: Rejected: not today \\udc80",
        "call Note to mute/a cancelled TIME",
        "call Note to mute/a failed TIME: CallTimeout: mute/a has not answered Note within 0.001 s",
        "inner step refuse('inside') in doubt TIME, ran once: ValueError: no money on inside \\udc80",
        "question 'Wait?' cancelled TIME",
        f"step agent() {undone or 'done TIME'}: null",
        (
            f"step flaky() {undone or 'done TIME'}, {'had run' if undone else 'ran'} 3 times: null  (before: "
            "OSError: [card] is busy)"
        ),
        f"step last() done TIME{', ran at least once' * killed}: null",
        "step loser() cancelled TIME",
        "step never() in doubt TIME, ran once: TimeoutError: step never took longer than 0.001 s",
        "step refuse('[card]') in doubt TIME, ran once: ValueError: no money on [card] \\udc80",
        f"step winner() {undone or 'done TIME'}: null",
    ]
    failed_calls = [step for step in turn["steps"] if step["state"] != "done"]
    assert all(step["began_ms"] <= step["ended_ms"] for step in failed_calls)
    assert {step["ended_ms"] < began_ms for step in failed_calls} == {killed}
    assert "4111111111111111" not in stored(folder)


async def test_a_turn_that_fails_shows_the_step_that_ended_it_and_those_beside_it(folder, cleancut):
    async with Participant(hosts=[Unlucky], folder=folder) as team:
        await team.ingest("unlucky/a", Label("tea"), token="go")

        async def shows(words):
            async def look():
                return words in (shown := await cleancut("task", "show", "go")) and shown

            return await until(look)

        (question,) = await until(team.questions)
        await shows('"paid"')
        await team.answer(question.token, True)
        (question,) = await until(team.questions)
        await shows("step never() open")
        assert "step declined() open" in await shows('question "Go on?" open')
        await team.answer(question.token, True)
        assert step_lines(await shows("dead-letter")) == [
            "inner question 'Go on?' answered by program TIME: true",
            "question 'Is it paid?' answered by program TIME: true",
            "step declined() failed TIME: declined",
            'step late() done TIME: "paid"  [cost 2]',
            "step never() cancelled TIME",
        ]


async def test_the_leader_merges_the_segments_of_many_epochs_by_itself(folder, notes, monkeypatch):
    monkeypatch.setattr(collector, "COMPACT_DELAY_NS", 0)
    async with Participant(Desk("a"), folder=folder, durability="epoch") as team:
        said = []

        async def merged():
            said.append((await team.call("desk/a", Note(str(len(said)))),))  # each call waits for an epoch
            return len(said) > 8 > len(list((folder / "store/shop/history/turns").iterdir()))

        await until(merged)
        assert await notes("desk/a", "--limit", 1000) == said


def on_a_bucket():
    cluster = Cluster([Desk("a")], store=DistantStore())
    return cluster, lambda: Lookup(cluster.store, list_sizes, {}).agent("desk/a", "", before=0, limit=1000).turns


async def commit(cluster):
    number = cluster.coordinator.start_epoch("test")
    await until(lambda: not cluster.coordinator.ledger.epochs.get(number).open)


async def test_bucket_history_is_written_in_parallel_with_the_epoch_and_not_when_idle():
    cluster, turns = on_a_bucket()
    async with cluster:
        cluster.coordinator.configure(keep_history_ns=10**15)
        await commit(cluster)
        await cluster.send("desk/a", Note("one"))
        await cluster.idle()
        with cluster.store.round_trips(3, 1) as requests:
            await commit(cluster)
        assert sorted(requests) == ["put epochs", "put history", "put packs", "put snapshots"]
        cluster.store.operations.clear()
        await cluster.advance(50)
        await commit(cluster)
        assert [operation for operation in cluster.store.operations if "history" in operation[1]] == []
        await cluster.send("desk/a", Note("two"))
        await cluster.advance(recording.FIRST_WAIT_NS / 1e9)
        await until(lambda: len(turns()) == 2, "records do not wait long for an epoch")


def alerts(cluster):
    found = cluster.participant_of("desk/a")._running().alerts.collect().listed
    return "".join(alert.detail for alert in found if alert.kind == "incomplete-history")


async def test_an_epoch_waits_for_a_history_that_the_store_refuses_for_a_moment():
    cluster, turns = on_a_bucket()
    refusals = [StoreError("put", "history", "busy")] * 2

    def refuse(operation, key):
        if operation == "put" and key.startswith("history/") and refusals:
            raise refusals.pop()

    async with cluster:
        cluster.coordinator.configure(keep_history_ns=10**15)
        await commit(cluster)
        cluster.store.before_operation = refuse
        await cluster.send("desk/a", Note("one"))
        await cluster.idle()
        await cluster.epoch()
        assert len(turns()) == 1
        assert refusals == []
        assert alerts(cluster) == ""


@pytest.mark.parametrize(
    ("error", "words"),
    [
        (StoreError("put", "history", "no room", errno_name="ENOSPC"), "no room"),
        (ObjectConflict("put", "history", "other bytes"), "other bytes"),
        (RuntimeError("a bug of the store"), "a bug of the store"),
        (None, "has not answered"),
    ],
    ids=["full", "taken", "broken", "hanging"],
)
async def test_epochs_commit_while_the_store_never_takes_the_history_and_an_alert_says_so(monkeypatch, error, words):
    monkeypatch.setattr(writer, "UPLOAD_RETRY_NS", 50_000_000)
    monkeypatch.setattr(recording, "PUT_SECONDS", 0.1)
    cluster, turns = on_a_bucket()
    over = threading.Event()

    def refuse(operation, key):
        if operation in {"put", "replace"} and key.startswith("history/"):
            if error is None:
                over.wait(60)
            raise error or StoreError(operation, key, "too late")

    async with cluster:
        cluster.coordinator.configure(keep_history_ns=10**15)
        await commit(cluster)
        cluster.store.before_operation = refuse
        for number in range(3):
            await cluster.send("desk/a", Note(str(number)))
            await cluster.idle()
            await cluster.epoch()
            await until(lambda: words in alerts(cluster))
            monkeypatch.setattr(writer, "UPLOAD_RETRY_NS", 10**12)  # only the first epoch waits
        assert not turns()
        cluster.store.before_operation = None
        await until(lambda: not alerts(cluster))
        over.set()
        assert len(turns()) == 3


async def test_records_that_find_no_room_in_memory_are_counted_and_an_alert_says_so_for_a_day(monkeypatch, caplog):
    monkeypatch.setattr(recording, "WAITING_BYTES_MAX", 1)
    cluster, _ = on_a_bucket()
    async with cluster:
        cluster.coordinator.configure(keep_history_ns=10**15)
        await commit(cluster)
        for _ in range(300):
            cluster.participant_of("desk/a").ingest_nowait("desk/a", Note("many"))
        await cluster.idle()
        assert cluster.statistics()["history_dropped_bytes"] > 0
        assert "are lost" in caplog.text
        await cluster.epoch()
        assert "are lost" in alerts(cluster)
        await cluster.advance(86_401)
        assert not alerts(cluster)


async def test_a_folder_whose_history_cannot_be_written_answers_calls_and_says_what_it_loses(
    folder, capsys, monkeypatch, caplog
):
    monkeypatch.setattr(writer, "UPLOAD_RETRY_NS", 50_000_000)
    async with Participant(Desk("a"), folder=folder, durability="epoch") as team:
        await team.call("desk/a", Note("stored"))
        (folder / "store/shop/history/turns").rename(folder / "aside")
        (folder / "store/shop/history/turns").write_text("a file is in the way")
        assert await team.call("desk/a", Note("lost")) == "lost"

        async def told():
            await asyncio.to_thread(run, ["status", "--dir", str(folder)])
            return "history is incomplete" in capsys.readouterr().out

        await until(told)
    assert "stopped before its history was uploaded" in caplog.text


@pytest.mark.parametrize("wrong", [{"cost": float("nan")}, {"input_tokens": -1}, {"output_tokens": 1 << 70}])
def test_a_wrong_figure_of_usage_is_refused(wrong):
    with pytest.raises(ValueError, match=next(iter(wrong))):
        report_usage(**wrong)
