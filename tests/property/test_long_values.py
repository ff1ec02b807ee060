"""Long lists and dicts behave as plain ones, and cost what has changed: in the turn, in the log and in the epoch."""

from __future__ import annotations

import heapq
import json
import random
from dataclasses import dataclass
from typing import Annotated, Any, TypedDict

import msgspec
import pydantic
import pytest

from participant.snapshots.packing import ChunkWriter
from participant.snapshots.segments import encode_cell
from participant.state.changes import NOTHING
from participant.state.encoding.schema import Schema
from participant.state.fields import AgentState, CutClock, value
from protocol.epochs.json_form import from_json
from protocol.errors import Unsavable


@dataclass
class Line:
    words: list[str]


class Bare(msgspec.Struct, gc=False):
    words: list[str]


class Model(pydantic.BaseModel):
    words: list[str]


class Kept(ChunkWriter):
    def __init__(self, chunks):
        super().__init__()
        self.chunks = chunks

    def put(self, data, known):
        chunk = super().put(data, known)
        self.chunks[chunk.digest] = data
        return chunk


class Held:
    """One field with its turns and epochs."""

    def __init__(self, declared, first):
        spec = value(declared, default=first)
        spec.name = "it"
        self.state = AgentState("a/b", [(spec, "msgpack")])
        self.state.adopt(CutClock())
        self.state.logged = True
        self.cell = self.state.cells["it"]
        self.saved = None
        self.since = 0
        self.chunks = {}

    def turn(self, change):
        self.state.begin()
        try:
            result = change(self.cell.current)
            if result is not None:
                self.cell.set(result)
            self.state.commit()
        except BaseException:
            self.state.rollback()
            raise
        return [change[1:] for change in self.state.changes]

    def epoch(self):
        """The value's bytes in an epoch, and how many of them are new."""
        clock = self.state.clock
        writer = Kept(self.chunks)
        cut = clock.cut()
        clock.marks = (cut,)

        def steps():
            self.saved = yield from encode_cell(self.cell, cut, self.since, self.saved, writer)

        list(steps())
        clock.close(cut)
        self.since = cut
        return b"".join(
            self.chunks[chunk.digest] for segment in self.saved.segments for chunk in segment
        ), writer.written_bytes


ITEMS = {
    "text": (str, lambda text: text, None),
    "few numbers": (int, lambda text: len(text) % 2, None),
    "any": (Any, lambda text: {"words": [text]}, lambda item: item["words"].append("more")),
    "dataclass": (Line, lambda text: Line([text]), lambda item: setattr(item, "words", [*item.words, "more"])),
    "struct": (Bare, lambda text: Bare([text]), lambda item: item.words.append("more")),
    "model": (Model, lambda text: Model(words=[text]), lambda item: item.words.append("more")),
    "bytearray": (bytearray, lambda text: bytearray(text.encode()), lambda item: item.append(1)),
}


def random_change(it, seed, make, grow):
    draw = random.Random(seed)
    is_map = type(it) is dict
    for _ in range(draw.randrange(4)):
        places = list(it) if is_map else range(len(it))
        way = draw.randrange(7) if it else 0
        new = make("x" * draw.choice([0, 1, 50, 9000]))
        if way == 0:
            more = {str(draw.random()): make(str(n)) for n in range(draw.choice([1, 1, 300]))}
            it.update(more) if is_map else it.extend(more.values())
        elif way == 1:
            it[draw.choice(places)] = new
        elif way == 2:
            del it[draw.choice([places[0], draw.choice(places)])]
        elif way == 3 and grow:
            grow(it[draw.choice(places)])
        elif way == 4 and is_map:
            key = draw.choice(places)
            it[key] = it.pop(key)
        elif way == 4:
            it.insert(draw.choice(places), new)
        elif way == 5:
            it[draw.choice(places)] = it[draw.choice(places)]
        elif way == 6:
            cut = draw.choice([1, 5, 250])
            return dict(list(it.items())[cut:]) if is_map else it[cut:]
    return None


@pytest.mark.parametrize("container", [list, dict])
@pytest.mark.parametrize("kind", ITEMS)
def test_after_random_changes_turns_log_and_epochs_match_a_plain_value(kind, container):
    item, make, grow = ITEMS[kind]
    declared = list[item] if container is list else dict[str, item]
    schema = Schema(declared)
    draw = random.Random(f"{kind}{container}")
    first = {str(n): make(str(n)) for n in range(500)}
    plain = first if container is dict else list(first.values())
    held = Held(declared, plain)
    replayed = Held(declared, plain)
    for _ in range(25):
        seed = draw.random()
        fails = draw.random() < 0.15
        seen = []

        def change(it, seed=seed, fails=fails, seen=seen, plain=plain):
            assert type(it) is container
            assert schema.write(it) == schema.write(plain)
            seen.append(it)
            result = random_change(it, seed, make, grow)
            if fails:
                raise ZeroDivisionError
            return result

        if fails:
            with pytest.raises(ZeroDivisionError):
                held.turn(change)
        else:
            for payload in held.turn(change):
                replayed.cell.replay(*payload, None)
            result = random_change(plain, seed, make, grow)
            plain = schema.decode(schema.write(plain if result is None else result))
        random_change(seen[0], draw.random(), make, grow)  # by a task that outlives its turn
        assert schema.write(replayed.cell.current) == schema.write(plain)
        if draw.random() < 0.3:
            data, _ = held.epoch()
            assert data == schema.write(plain)
            replayed.cell.load([data], b"", None)


def said(n):
    return {"role": "user", "text": f"{n}" + "x" * 200}


@pytest.mark.parametrize(
    ("container", "change"),
    [
        (list, lambda it: it.append(said(-1))),
        (list, lambda it: it.insert(0, said(-1))),
        (list, lambda it: [*it[1:], said(-1)]),
        (list, lambda it: it[2500].update(role=it[2500]["role"] + "!")),
        (dict, lambda it: it.update({len(it): said(-1)})),
        (dict, lambda it: it.__delitem__(next(iter(it)))),
    ],
)
def test_a_small_change_to_a_megabyte_is_cheap_to_encode_log_and_write(container, change, monkeypatch):
    first = {n: said(n) for n in range(5000)}
    held = Held(container, first if container is dict else list(first.values()))
    held.epoch()
    encoded = []
    encode = Schema.encode
    monkeypatch.setattr(Schema, "encode", lambda self, it, *where: encoded.append(len(it)) or encode(self, it, *where))
    monkeypatch.setattr("participant.state.forms.encoding_of", None)
    for _ in range(3):
        encoded.clear()
        ((logged, _),) = held.turn(change)
        assert sum(encoded) < 500
        assert len(logged) < 300
        assert held.epoch()[1] < 12_000


def move_on(it):
    it[8]["a"].insert(0, it[7]["a"].pop())


@pytest.mark.parametrize(
    "change",
    [
        lambda it: it[7]["a"].__setitem__(0, True),
        lambda it: it[7].update(b=it[7].pop("a")),
        lambda it: heapq.heappush(it[7]["a"], 0),
        move_on,
        lambda it: it[7].clear(),
        lambda it: it[7].popitem() and None,
        lambda it: it[7].update(a=[True]),
        lambda it: it.__setitem__(7, {"a": [1.0]}),
    ],
)
def test_changes_that_look_like_no_ops_are_saved(change):
    plain = [{"a": [1]} for _ in range(1000)]
    held = Held(list[Any], plain)
    held.turn(change)
    change(plain)
    assert json.dumps(held.cell.current) == json.dumps(plain)


def test_an_unsavable_item_is_reported_with_its_full_path():
    held = Held(list[int], [1] * 1000)
    with pytest.raises(Unsavable, match=r"it\[700\]"):
        held.turn(lambda it: it.__setitem__(700, True))
    with pytest.raises(Unsavable, match="tuple"):
        held.turn(tuple)


def test_blocks_that_an_older_build_has_logged_are_replayed():
    held = Held(list[int], list(range(40)))
    pack = msgspec.msgpack.encode
    held.cell.replay(msgspec.Raw(pack((2, [(1, pack([7]))]))), NOTHING, None)
    assert held.cell.current == [*range(32), 7]


def test_an_attribute_set_in_a_hot_loop_is_saved():
    held = Held(list[Line], [Line([]) for _ in range(1000)])

    def change(it):
        for line in it:
            line.words = ["new"]

    held.turn(change)
    assert held.cell.current == [Line(["new"])] * 1000


@dataclass(frozen=True)
class Chat:
    about: dict[str, Any]
    said: list[Any] | None


class Renamed(msgspec.Struct, rename="upper", tag=True):
    about: dict[str, Any]
    said: list[Any]


class ChatModel(pydantic.BaseModel):
    about: dict[str, Any]
    said: list[Any] = pydantic.Field(min_length=1)


class Typed(TypedDict):
    about: dict[str, Any]
    said: list[Any]


HOLDERS = [Chat, Renamed, ChatModel, Typed, dict]


def inside(it, name):
    return it[name] if type(it) is dict else getattr(it, name)


def chat(cls, count):
    about = {"prompt": "p" * 20_000, "seen": {str(n): said(n) for n in range(count)}}
    return cls(about=about, said=[said(n) for n in range(count)])


def random_inside(it, seed):
    draw = random.Random(seed)
    about = inside(it, "about")
    way = draw.randrange(9)
    name = draw.choice(["seen", "more", "other"])
    if way == 0:
        about[name] = draw.choice([None, 1, [], [said(n) for n in range(200)], inside(it, "said")])
    elif way == 1:
        about.pop(name, None)
    elif way == 2:
        return type(it)(about=draw.choice([{}, about]), said=[said(1)] * draw.choice([1, 300]))
    elif type(part := about.get(name) if way < 6 else inside(it, "said")) in {list, dict}:
        random_change(part, seed, said, lambda item: item.update(role="other"))
    return None


@pytest.mark.parametrize("as_json", [False, True])
@pytest.mark.parametrize("cls", HOLDERS)
def test_nested_long_lists_are_added_and_removed_like_plain_lists(cls, as_json):
    schema = Schema(cls)
    draw = random.Random(f"{cls.__name__}{as_json}")
    plain = chat(cls, 150)
    held = Held(cls, plain)
    replayed = Held(cls, plain)
    held.state.as_json = as_json
    for _ in range(30):
        seed = draw.random()
        fails = draw.random() < 0.15
        seen = []

        def change(it, seed=seed, fails=fails, seen=seen, plain=plain):
            assert it == plain
            seen.append(it)
            result = random_inside(it, seed)
            return 1 / 0 if fails else result

        if fails:
            with pytest.raises(ZeroDivisionError):
                held.turn(change)
        else:
            for payload in held.turn(change):
                replayed.cell.replay(*payload, None)
            plain = schema.decode(schema.write(random_inside(plain, seed) or plain))
        random_inside(seen[0], draw.random())  # by a task that outlives its turn
        assert schema.write(replayed.cell.current) == schema.write(plain)
        if (dice := draw.random()) < 0.3:
            data = from_json(held.epoch()[0], "it") if as_json else held.epoch()[0]
            assert schema.write(schema.decode(data)) == schema.write(plain)
            replayed.cell.load([data], b"", None)
        elif dice < 0.4:
            replayed.cell.check_replayed()


@pytest.mark.parametrize("cls", HOLDERS)
def test_a_nested_long_list_is_cheap_to_encode_log_and_write(cls, monkeypatch):
    held = Held(cls, chat(cls, 1))
    held.turn(lambda it: inside(it, "said").extend(map(said, range(5000))))
    held.epoch()
    encoded = []
    encode = Schema.encode
    monkeypatch.setattr(Schema, "encode", lambda *given: encoded.append(encode(*given)) or encoded[-1])
    ((logged, _),) = held.turn(lambda it: inside(it, "said").append(said(-1)))
    assert sum(map(len, encoded)) < 60_000
    assert len(logged) < 400
    assert held.epoch()[1] < 12_000


@dataclass
class Counted:
    said: list[str]

    def __post_init__(self):
        self._count = len(self.said)


@dataclass
class Limited:
    said: Annotated[list[str], msgspec.Meta(max_length=2000)]


def test_code_and_limits_of_a_class_see_its_whole_list():
    texts = ["some words"] * 2000
    seen = []
    Held(Counted, Counted(texts)).turn(lambda it: seen.append(it._count))
    assert seen == [2000]
    with pytest.raises(Unsavable, match="2000"):
        Held(Limited, Limited(texts)).turn(lambda it: it.said.append("more"))
    with pytest.raises(Unsavable, match=r"it\.words\[700\]"):
        Held(Line, Line(texts)).turn(lambda it: it.words.__setitem__(700, 7))
    with pytest.raises(Unsavable, match="no such field"):
        Held(Line, Line(texts)).turn(lambda it: setattr(it, "other", 1))
