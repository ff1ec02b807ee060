"""A change in place is saved or fails its turn, however large the value is."""

import asyncio
import contextlib
import copy
import functools
import subprocess
import sys
from dataclasses import dataclass

import msgspec
import numpy as np
import pydantic
import pytest

from cleancut import Agent, CallFailed, DeadLetter, Say, handler, keyed, value
from cleancut.testing import Cluster
from participant.state.long.runs import Runs
from participant.state.long.watch import NEAR_MAX

ROWS = 600
MIDDLE = 200


@dataclass
class Row:
    tags: list[str]

    @functools.cached_property
    def size(self):
        return len(self.tags)


@dataclass
class DoneRow:
    tags: list[str]


class Model(pydantic.BaseModel):
    tags: list[str]

    @functools.cached_property
    def size(self):
        return len(self.tags)


class Table(pydantic.BaseModel):
    rows: list[Model]

    def __getitem__(self, index):
        return self.rows[index]


class Packed(msgspec.Struct, gc=False):
    tags: list[str]


class Plain:
    def __init__(self, tags):
        self.tags = tags


def rows_of(cls, count=ROWS):
    return [cls(tags=[f"{number:060}"]) for number in range(count)]


FIELDS = {
    "list": lambda: value(list[Row], default=rows_of(Row)),
    "tuple": lambda: value(tuple[Row, ...], default=tuple(rows_of(Row))),
    "dict": lambda: value(dict[int, Row], default=dict(enumerate(rows_of(Row)))),
    "model": lambda: value(Table, default=Table(rows=rows_of(Model))),
    "structs": lambda: value(list[Packed], default=rows_of(Packed)),
    "union": lambda: value(list[Row | DoneRow], default=rows_of(Row)),
    "keyed": lambda: keyed(int, Row),
    "pickled": lambda: value(list, default=rows_of(Plain)),
}


@contextlib.asynccontextmanager
async def desk_with(shape, field=None):
    """Yield a function that runs a script as one turn. The turns in which even sampled checks run are over."""
    scripts = []

    class Desk(Agent, kind="desk", serializer="cloudpickle" if shape == "pickled" else "msgpack"):
        failure = DeadLetter()
        rows = field or FIELDS[shape]()

        @handler
        async def on_say(self, ctx, say: Say) -> None:
            if asyncio.iscoroutine(result := scripts[int(say.text)](self, ctx)):
                await result

    async with Cluster(Desk("main")) as cluster:

        async def turn(script):
            scripts.append(script)
            await cluster.call("desk/main", Say(str(len(scripts) - 1)))

        turn.cluster = cluster
        if shape == "keyed":
            await turn(lambda desk, _: desk.rows.update(enumerate(rows_of(Row))))
        for _ in range(4):
            await turn(read_all)
        yield turn


def read_all(desk, _=None):
    return [desk.rows[index] for index in range(ROWS)]


def keep(get):
    return lambda desk, _: setattr(desk, "_kept", get(desk))


async def in_step(ctx, action):
    async def tool():
        action()

    await ctx.step(tool)


@pytest.mark.parametrize("shape", FIELDS)
async def test_a_step_may_not_change_a_row(shape):
    async def through_a_closure(desk, ctx):
        row = read_all(desk)[MIDDLE]
        await in_step(ctx, lambda: row.tags.append("lost"))

    async def through_self(desk, ctx):
        await in_step(ctx, lambda: read_all(desk)[MIDDLE].tags.append("lost"))

    async with desk_with(shape) as turn:
        for script in (through_a_closure, through_self):
            with pytest.raises(CallFailed, match=r"step tool has changed self\.rows"):
                await turn(script)


@pytest.mark.parametrize("shape", FIELDS)
async def test_steps_may_read_rows_that_their_handler_changes(shape):
    async def branch(desk, ctx, index):
        for _ in range(2):
            await in_step(ctx, lambda: [getattr(row, "size", 0) for row in read_all(desk)[index:]])
            desk.rows[index].tags.append("saved")

    async def script(desk, ctx):
        await asyncio.gather(branch(desk, ctx, 0), branch(desk, ctx, MIDDLE))
        await ctx.commit()
        await branch(desk, ctx, MIDDLE)

    async with desk_with(shape) as turn:
        await turn(script)
        await turn(read_all)
        assert turn.cluster["desk/main"].rows[MIDDLE].tags[1:] == ["saved"] * 4


async def test_a_step_may_not_change_only_the_class_of_a_row():
    def finish(rows):
        rows[MIDDLE] = DoneRow(rows[MIDDLE].tags)

    async with desk_with("union") as turn:
        with pytest.raises(CallFailed, match="step tool has changed"):
            await turn(lambda desk, ctx: in_step(ctx, lambda: finish(desk.rows)))


async def test_each_element_of_an_array_is_checked_in_each_step():
    async def script(desk, ctx):
        for _ in range(9):
            await in_step(ctx, lambda: desk.rows)
        await in_step(ctx, lambda: desk.rows[9000:].put(0, 1))

    async with desk_with("array", value(np.ndarray, default=np.zeros(700_000))) as turn:
        with pytest.raises(CallFailed, match="step tool has changed"):
            await turn(script)


async def test_a_step_may_not_change_a_captured_row():
    class Wrapper(Agent, kind="wrapper"):
        failure = DeadLetter()

        def __init__(self, name):
            super().__init__(name)
            self.memory = Plain([[number] for number in range(ROWS)])

        def capture(self):
            return self.memory.tags

        def restore(self, state):
            self.memory.tags = state

        @handler
        async def on_say(self, ctx, say: Say) -> None:
            await in_step(ctx, lambda: self.memory.tags[MIDDLE].extend(say.text))

    async with Cluster(Wrapper("main")) as cluster:
        for _ in range(9):
            await cluster.call("wrapper/main", Say(""))
        with pytest.raises(CallFailed, match=r"has changed self\.memory"):
            await cluster.call("wrapper/main", Say("x"))


KEPT = {
    "all rows": (read_all, lambda kept: kept[MIDDLE].tags),
    "part of a row": (lambda desk: read_all(desk)[MIDDLE].tags, lambda kept: kept),
    "the value": (lambda desk: desk.rows, lambda kept: kept[MIDDLE].tags),
}


@pytest.mark.parametrize(
    ("shape", "what"), [(shape, what) for shape in FIELDS for what in KEPT if (shape, what) != ("keyed", "the value")]
)
async def test_a_change_through_a_kept_reference_fails_unless_it_is_written_back(shape, what):
    get, tags_in = KEPT[what]

    def change_both(desk, _):
        desk.rows[0].tags.append("other")
        tags_in(desk._kept).append("lost")

    def write_back(desk, _):
        tags_in(desk._kept).append("saved")
        if what == "the value":
            desk.rows = copy.deepcopy(desk._kept)
        else:
            desk.rows[MIDDLE].tags = list(tags_in(desk._kept))

    async with desk_with(shape) as turn:
        await turn(keep(get))
        await turn(lambda desk, _: desk.rows[MIDDLE].tags.append("through the field"))
        await turn(write_back)
        assert turn.cluster["desk/main"].rows[MIDDLE].tags[-1] == "saved"
        for script in (lambda desk, _: tags_in(desk._kept).append("lost"), change_both):
            with pytest.raises(CallFailed, match=r"kept from self\.rows"):
                await turn(script)


async def test_a_retry_that_sets_the_same_value_fails_again():
    async with desk_with("list") as turn:
        await turn(keep(lambda desk: desk.rows[MIDDLE]))
        with pytest.raises(CallFailed, match="kept from"):
            await turn(lambda desk, _: setattr(desk._kept, "tags", ["lost"]))
        await turn(read_all)
        assert await turn.cluster.retry_dead_letters() == 1
        await turn.cluster.idle()
        assert "kept from" in turn.cluster.dead_letters[0].reason


@pytest.mark.parametrize("shape", ["list", "tuple", "keyed"])
async def test_a_reference_from_a_failed_turn_is_watched(shape):
    def keep_and_fail(desk, _):
        desk._kept = desk.rows[MIDDLE]
        raise ConnectionError

    async with desk_with(shape) as turn:
        with pytest.raises(CallFailed, match="ConnectionError"):
            await turn(keep_and_fail)
        with pytest.raises(CallFailed, match="kept from"):
            await turn(lambda desk, _: desk._kept.tags.append("lost"))


@pytest.mark.parametrize("shape", ["list", "dict", "model"])
async def test_rows_that_nobody_holds_stay_cached_and_unwatched(shape, monkeypatch):
    async with desk_with(shape) as turn:
        await turn(keep(read_all))
        await turn(keep(lambda desk: len(read_all(desk))))
        state = turn.cluster["desk/main"]._cc_state
        assert state.cells["rows"]._layout.parts
        monkeypatch.setattr(Runs, "_decoded", None)
        await turn(read_all)
        await turn(read_all)
        assert not state.kept.references


async def test_a_client_in_an_excluded_field_is_not_state():
    class Session(pydantic.BaseModel, arbitrary_types_allowed=True):
        client: Plain | None = pydantic.Field(default=None, exclude=True)

    requests = []

    async def script(desk, ctx):
        desk.rows[0].client = Plain(requests)
        await in_step(ctx, lambda: requests.append("sent"))

    async with desk_with("sessions", value(list[Session], default=[Session()] * ROWS)) as turn:
        await turn(script)
        await turn(lambda *_: requests.append("sent"))


async def test_copies_of_a_cyclic_value_do_not_accumulate():
    async with desk_with("pickled") as turn:
        await turn(lambda desk, _: desk.rows.append(desk.rows))
        for _ in range(NEAR_MAX + 2):
            await turn(read_all)
        assert len(turn.cluster["desk/main"]._cc_state.kept.references) <= NEAR_MAX


PROGRAM = """
import asyncio, os, sys
from cleancut import Agent, CallFailed, DeadLetter, Participant, Say, handler, value

class Desk(Agent, kind="desk"):
    failure = DeadLetter()
    rows = value(list[dict[str, int]], default=[{"paid": 0}] * 10_000)

    @handler
    async def on_say(self, ctx, say: Say) -> int:
        def charge():
            print("charged", flush=True)
            self.rows[5000]["paid"] += 1

        if say.text == "step":
            await ctx.step(charge)
        elif say.text == "keep":
            self._row = self.rows[5000]
            self._row["paid"] += 1
        elif say.text == "stale":
            self._row["paid"] += 1
        return self.rows[5000]["paid"]

async def main():
    async with Participant(Desk("main"), folder="data") as team:
        for text in sys.argv[1:]:
            try:
                print(await team.call("desk/main", Say(text), timeout=100), flush=True)
            except CallFailed as error:
                print(repr(str(error)), flush=True)
        os._exit(0)

asyncio.run(main())
"""


def test_a_restarted_process_has_each_change_that_was_not_refused(tmp_path):
    (tmp_path / "desk.py").write_text(PROGRAM)

    def run(*texts):
        return subprocess.check_output([sys.executable, "desk.py", *texts], cwd=tmp_path, text=True).splitlines()

    charged, from_step, saved, stale = run("step", "keep", "stale")
    assert charged == "charged"
    assert saved == "1"
    assert "change the state in the handler" in from_step
    assert "Read self.rows in each turn" in stale
    saved, stale = run("keep", "stale")
    assert saved == "2"
    assert "Read self.rows in each turn" in stale
