"""Undo, redo and copy."""

import asyncio
import random
from dataclasses import dataclass, field
from functools import partial

import pytest

from cleancut import (
    Agent,
    CallFailed,
    Context,
    DeadLetter,
    Participant,
    Refused,
    Rejected,
    handler,
    keyed,
    migration,
    testing,
    value,
    workspace,
)
from participant.agents.undo.handlers import _CommandTurn
from participant.agents.undo.stack import UndoStack
from protocol.calls import UNDO_FIELD
from tests.support.folders import read, write
from tests.support.waiting import until

ANN = "desk/ann"
BOB = "desk/bob"
CY = "desk/cy"
both = pytest.mark.parametrize("durability", ["epoch", "turn"])
Cluster = partial(testing.Cluster, local="local")


@pytest.fixture(autouse=True)
def _in_a_new_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@dataclass
class Note:
    text: str
    calls: list[str] = field(default_factory=list)
    then: str = ""


async def pay(text: str) -> str:
    return text


class Desk(Agent, kind="desk", undo=4):
    notes = value(list[str], default=[])
    failure = DeadLetter()
    renewed = None

    def on_undone(self):
        self.renewed = self.notes

    @handler
    async def on_note(self, ctx: Context, note: Note) -> None:
        if not ctx.committed:
            self.notes.append(note.text)
            if note.calls:
                await ctx.call(note.calls[0], Note(note.text, note.calls[1:]))
        for word in note.then.split():
            if word == "commit":
                await ctx.commit()
            elif word == "ask":
                await ctx.ask("go on?")
            elif word == "pay":
                await ctx.step(pay, note.text)
            elif word == "later":
                ctx.after(100, Note("later"))
            elif word == "every":
                ctx.every(100, Note("tick"), key="k")
            elif word == "stop":
                ctx.cancel_timer("k")
            else:
                ctx.write_off()
                raise Rejected if word == "reject" else OSError


class Plain(Desk, kind="plain", undo=0):
    pass


async def refused(order):
    with pytest.raises(Refused) as raised:
        await order
    return raised.value.code


async def come_back(team, durability):
    """From the log, or by handling all inputs and orders once more."""
    await (team.resume() if durability == "turn" else team.restore())
    await team.wait_quiet()


def notes(cluster, *agents):
    return ["".join(cluster[agent].notes) for agent in agents]


@both
async def test_undo_and_redo_include_all_agents_that_worked_on_the_input(durability):
    async with Cluster(Desk("ann"), Desk("bob"), Desk("cy"), durability=durability) as team:
        await team.call(ANN, Note("a", [BOB]), token="m1")
        await team.call(ANN, Note("b", [BOB, CY], "pay commit"), token="m2")
        await team.call(ANN, Note("c"), token="m3")
        preview = await team.undo(ANN, "m2", check=True)
        assert [[x.origin for x in agent.messages] for agent in preview.agents] == [["m2", "m3"], ["m2"], ["m2"]]
        assert preview.agents[1].state == [{"change": "removed", "path": ["notes", 1], "before": "b"}]
        assert "effects outside workspaces remain):\n    step pay" in str(preview)
        assert notes(team, ANN, BOB, CY) == ["abc", "ab", "b"]
        assert (await team.undo(ANN, "m2")).done
        assert notes(team, ANN, BOB, CY) == ["a", "a", ""]
        assert team[BOB].renewed == ["a"]
        assert await team.undo(ANN, "m1", token="once") == await team.undo(ANN, "m1", token="once")
        await team.redo(BOB)
        assert notes(team, ANN, BOB, CY) == ["a", "a", ""]
        await team.redo(ANN)
        assert notes(team, ANN, BOB, CY) == ["abc", "ab", "b"]
        await team.undo(ANN, "m2")
        await team.call(CY, Note("x"))
        assert [await refused(team.redo(agent_id)) for agent_id in (ANN, CY)] == ["tied", "nothing-to-redo"]


@pytest.mark.parametrize("why", ["has since handled", "has no undo=", "would be lost"])
async def test_a_tied_agent_blocks_the_undo_unless_alone_is_set(why):
    other = "plain/bob" if "undo" in why else BOB
    async with Cluster(hosts=[Desk, Plain]) as team:
        await team.call(ANN, Note("a", [CY] if "lost" in why else [CY, other]), token="m1")
        await team.call(other, Note("b", [ANN] if "lost" in why else []))
        before = notes(team, ANN, CY, other)
        (tie,) = (await team.undo(ANN, "m1", check=True)).ties
        assert tie.agent == other
        assert tie.type == "Note"
        assert why in tie.why
        assert await refused(team.undo(ANN, "m1")) == "tied"
        assert notes(team, ANN, CY, other) == before
        await team.undo(ANN, "m1", alone=True)
        assert notes(team, ANN, CY, other) == ["", *before[1:]]
        assert await refused(team.undo("plain/bob", token="t")) == "no-undo"


@both
@pytest.mark.parametrize("then", ["ask", "commit ask", "reject", "fail", "commit fail"])
async def test_an_unsuccessful_input_is_undone_with_its_calls(then, durability):
    async with Cluster(hosts=[Desk], durability=durability) as team:
        await team.call(ANN, Note("a"))
        if "ask" in then:
            await team.send(ANN, Note("b", [BOB], then), token="m2")
            await team.send(ANN, Note("c"), token="m3")
            await until(team.questions)
            assert await refused(team.undo(ANN, "m2")) == "agent-busy"
            assert await refused(team.undo(ANN, "typo", when_busy="cancel")) == "not-kept"
            assert team.questions()
        else:
            with pytest.raises((Rejected, CallFailed)):
                await team.call(ANN, Note("b", [BOB], then), token="m2")
        assert [agent.agent for agent in (await team.undo(ANN, "m2", check=True)).agents] == [ANN, BOB]
        await team.undo(ANN, "m2", when_busy="cancel")
        assert notes(team, ANN, BOB) == ["a", ""]


async def test_a_step_that_is_in_progress_is_listed_as_one_that_may_have_happened():
    begun = asyncio.Event()
    ends = asyncio.Event()

    async def slow() -> None:
        begun.set()
        await ends.wait()

    class Payer(Agent, kind="desk", undo=1, history=False):
        @handler
        async def on_note(self, ctx: Context, note: Note) -> None:
            await ctx.step(slow)

    async with Cluster(Payer("ann"), durability="turn") as team:
        await team.send(ANN, Note("a"))
        await begun.wait()
        reports = [await team.undo(ANN, check=check, when_busy="cancel") for check in (True, False)]
        ends.set()
        assert all("slow, if it has happened" in str(report) for report in reports)


class Sleepy(Desk, kind="desk", sleeps_while_waiting=True):
    pass


async def test_a_turn_that_sleeps_at_a_question_is_cancelled_and_undone():
    async with Cluster(hosts=[Sleepy], durability="turn") as team:
        await team.send(ANN, Note("a", [BOB], "commit ask"), token="m1")
        await until(team.questions)
        for _ in range(4):
            await team.advance(3600)
            await team.epoch()
        assert not team.participant_of(ANN).agents
        await team.undo(ANN, "m1", when_busy="cancel")
        assert notes(team, ANN, BOB) == ["", ""]
        assert team.questions() == ()


async def test_undo_and_redo_restore_and_remove_timers():
    async with Cluster(Desk("ann"), Desk("bob")) as team:
        await team.call(ANN, Note("a", then="every"))
        await team.call(ANN, Note("b", then="stop later"))
        assert [timer["change"] for timer in (await team.undo(ANN, check=True)).agents[0].timers] == [
            "added",
            "removed",
        ]
        await team.undo(ANN)
        await team.redo(ANN)
        await team.copy(ANN, BOB, timers=True)
        await team.undo(ANN)
        await team.advance(250)
        assert notes(team, ANN, BOB) == ["aticktick", "ablater"]


@dataclass
class Nested:
    rows: list[str] = field(default_factory=list)
    count: int = 0


@dataclass
class Draw:
    seed: int


def shapes(serializer):
    class Shapes(Agent, kind="desk", undo=30, serializer=serializer):
        rows = value(list[str], default=[])
        table = value(dict[str, int], default={})
        nested = value(Nested, default=Nested())
        pairs = keyed(tuple[str, int], list[int])
        counts = keyed(int, int)
        late = value(int)
        late_list = value(list[int])
        secret = value(str, default="", redact=lambda text: f"{len(text)} letters")
        wakings = value(int, default=0)
        own = 0

        def capture(self):
            return {"own": self.own}

        def restore(self, state):
            self.own = state["own"]

        async def on_restored(self, ctx, what):
            self.wakings += 1

        @handler
        async def on_draw(self, ctx: Context, draw: Draw) -> None:
            choices = random.Random(draw.seed)
            for _ in range(2):
                for rows in (self.rows, self.nested.rows):
                    at = choices.randint(0, len(rows))
                    rows[at : at + choices.choice([0, 2, 900])] = [
                        str(choices.random()) * 3 for _ in range(choices.choice([0, 1, 700]))
                    ]
                self.table.pop(str(choices.randrange(300)), None)
                self.table.update({str(choices.randrange(300)): draw.seed for _ in range(choices.choice([1, 200]))})
                self.pairs.setdefault(("k", choices.randrange(3)), []).append(draw.seed)
                self.counts.pop(choices.randrange(3), None)
                self.counts[choices.randrange(3)] = self.late = self.own = self.nested.count = draw.seed
                self.late_list = [draw.seed]
                self.secret = "hunter2" * choices.randrange(9)
                await ctx.commit()

    return Shapes


def state_of(one):
    unset = [getattr(one, name, None) for name in ("late", "late_list")]
    return one.rows, [*one.table.items()], one.nested, dict(one.pairs), dict(one.counts), one.secret, one.own, unset


@pytest.mark.thorough(but=["msgpack-turn"])
@both
@pytest.mark.parametrize("serializer", ["msgpack", "json", "cloudpickle"])
async def test_each_shape_of_state_is_restored_across_crashes(serializer, durability):
    choices = random.Random(serializer + durability)
    async with Cluster(hosts=[shapes(serializer)], durability=durability) as team:
        await refused(team.redo(ANN, token="begins it"))
        stack = []
        for number in range(6):
            stack.append((f"m{number}", state_of(team[ANN])))
            await team.call(ANN, Draw(number), token=f"m{number}")
            now = state_of(team[ANN])
            at = choices.randrange(len(stack))
            await team.copy(ANN, f"desk/{number}", before=stack[at][0])
            assert str(await team.undo(ANN, stack[at][0], check=True))
            await team.undo(ANN, stack[at][0])
            if number % 3 == 0:
                await team.crash(team.participant_of(ANN).id)
                await come_back(team, durability)
            assert state_of(team[ANN]) == state_of(team[f"desk/{number}"]) == stack[at][1]
            if number % 5 == 4:
                del stack[at:]
            else:
                await team.redo(ANN)
                assert state_of(team[ANN]) == now
        assert b"hunter2" not in b"".join(team[ANN]._cc_cells[UNDO_FIELD].data.values())


async def test_undo_history_stores_only_changes_and_only_for_recent_inputs():
    ann = Desk("ann")
    ann.notes = [f"{number:100}" for number in range(50_000)]
    async with Cluster(ann, Desk("bob"), durability="turn") as team:
        for number in range(10):
            await team.call(ANN, Note("a"), token=f"m{number}")
        assert await refused(team.undo(ANN, "m5")) == "not-kept"
        await team.undo(ANN, "m6")
        assert sum(map(len, ann._cc_cells[UNDO_FIELD].data.values())) < 1500
        await team.copy(ANN, BOB)
        assert len(team[BOB].notes) == 50_006


class Coder(Agent, kind="coder", undo=5):
    files = workspace("./projects/{name}")

    @handler
    async def on_note(self, ctx: Context, note: Note) -> None:
        (self.files / "main.py").write_text("half\n")
        await ctx.commit()
        (self.files / "main.py").write_text(note.text)
        for other in note.calls:
            await ctx.call(other, Note(note.text))


@both
async def test_undo_and_copy_include_files_even_for_sleeping_agents(tmp_path, durability):
    ann, bob, second = (tmp_path / "projects" / name for name in ("ann", "bob", "second"))
    async with Cluster(hosts=[Coder], durability=durability) as team:
        await team.call("coder/ann", Note("one\n"))
        write(ann, {"mine": b"by hand\n"})
        before = read(ann)
        await team.call("coder/ann", Note("two\n", ["coder/bob"]), token="m2")
        for _ in range(3):
            await team.advance(3600)
            await team.epoch()
        assert not team.participant_of("coder/ann").agents
        write(ann, {"late": b"by hand\n"})
        after = read(ann), read(bob)
        assert "-two\n    +one" in str(await team.undo("coder/ann", "m2", check=True))
        await team.copy("coder/ann", "coder/second", before="m2")
        assert await refused(team.copy("coder/nobody", "coder/new")) == "no-agent"
        await team.undo("coder/ann", "m2")
        assert read(ann) == before | {"late": b"by hand\n"}
        assert read(second) == before
        assert read(bob) == {}
        await team.crash(team.participant_of("coder/ann").id)
        await come_back(team, durability)
        await team.redo("coder/ann")
        assert (read(ann), read(bob)) == after
        assert await refused(team.copy("coder/ann", "coder/bob")) == "agent-exists"
        await team.call("coder/ann", Note("three\n"))
        await asyncio.wait_for(team.copy("coder/ann", "coder/new"), 20)
        assert read(tmp_path / "projects" / "new") == read(ann)


class Second(Desk, kind="desk", state_version=2):
    @staticmethod
    @migration(1)
    def _upper(state):
        return {name: [text.upper() for text in texts] for name, texts in state.items()}


class Without(Desk, kind="desk", undo=0):
    pass


@pytest.mark.parametrize("crashes", [False, True])
@pytest.mark.parametrize(("new", "code", "kept"), [(Second, "not-kept", "A"), (Without, "no-undo", "a")])
async def test_new_code_discards_the_undo_history(new, code, kept, crashes):
    async with Participant(Desk("ann"), folder="data") as team:
        await team.call(ANN, Note("a"), token="m1")
        if crashes:
            await team.abort()
    async with Participant(new("ann"), folder="data") as team:
        assert await refused(team.undo(ANN, "m1")) == code
        if new is Second:
            await team.call(ANN, Note("b"))
            await team.undo(ANN)
        assert team.agents[0].notes == [kept]


async def test_an_undo_command_that_another_agent_applied_cannot_be_cancelled_or_abandoned(monkeypatch):
    go = UndoStack.move_to
    failures = []

    def failing(past, *arguments):
        if past._state.agent_id == ANN and not failures:
            failures.append(OSError())
            raise failures[0]
        go(past, *arguments)

    monkeypatch.setattr(UndoStack, "move_to", failing)
    async with Cluster(hosts=[Desk], durability="turn") as team:
        await team.call(ANN, Note("a", [BOB]))
        order = asyncio.ensure_future(team.participant_of(ANN).undo(ANN))
        await until(lambda: failures)
        assert not await team.cancel(ANN)
        await team.call(ANN, Note("b"), when_busy="cancel")
        assert (await order).done
        assert notes(team, ANN, BOB) == ["b", ""]


@both
async def test_an_undo_command_abandoned_in_a_cycle_is_not_applied_after_a_crash(monkeypatch, durability):
    pass_on = _CommandTurn._pass_on
    planned = asyncio.Event()

    async def late(turn, move, at):
        planned.set()
        if at == 1:
            await turn._ctx.sleep(1)
        return await pass_on(turn, move, at)

    monkeypatch.setattr(_CommandTurn, "_pass_on", late)
    monkeypatch.setattr(UndoStack, "stamp", lambda *_: None)  # a hook in the way does not change it either
    async with Cluster(hosts=[Desk], durability=durability) as team:
        await team.call(ANN, Note("a", [BOB]))
        order = asyncio.ensure_future(team.participant_of(ANN).undo(ANN))
        await planned.wait()
        await team.send(BOB, Note("b", [ANN], "ask"))
        await team.advance(3)
        await until(team.questions)
        assert await refused(order) == "tied"
        epoch = await team.epoch() if durability == "epoch" else None
        await team.crash("p1")
        await (team.restore(epoch) if epoch else team.resume())
        await until(team.questions)
        await team.answer(team.questions()[0].token, "yes")
        await team.wait_quiet()
        assert notes(team, ANN, BOB) == ["ab", "ab"]
