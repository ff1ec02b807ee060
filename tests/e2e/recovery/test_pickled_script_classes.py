"""A program of one file keeps objects of its own classes in cloudpickle fields, and starts again."""

import subprocess
import sys

import cloudpickle
import pytest

from participant.state.encoding.serializers import allow_own_pickle
from participant.state.forms import PickleForm
from protocol.errors import Unsavable

PROGRAM = """
import asyncio, os, sys
from dataclasses import dataclass
from typing import Any
from cleancut import Agent, Context, Participant, Say, handler, keyed, value

class Plain:
    count = 0

class Derived(Plain):
    pass

@dataclass
class Record:
    count: int = 0

class Counter(Agent, kind="counter", serializer="cloudpickle"):
    plain = value(Plain)
    derived = value(Plain)
    record = value(Record)
    untyped = value(Any)
    by_key = keyed(str, Plain)

    async def on_start(self, ctx: Context) -> None:
        self.plain, self.derived, self.record, self.untyped = Plain(), Derived(), Record(), [Record(), Plain()]
        self.by_key["a"] = Plain()

    @handler
    def on_say(self, ctx: Context, say: Say) -> list[int]:
        objects = [self.plain, self.derived, self.record, *self.untyped, self.by_key["a"]]
        for counted in objects:
            counted.count += 1
        assert type(self.derived) is Derived
        return [counted.count for counted in objects]

async def main() -> None:
    async with Participant(Counter("main"), folder="data", allow_cloudpickle=True) as host:
        print(set(await host.client.call("counter/main", Say("count"), timeout=60)), flush=True)
        if sys.argv[1] == "crash":
            os._exit(0)

asyncio.run(main())
"""


def test_the_objects_survive_a_crash_and_a_graceful_shutdown(tmp_path):
    (tmp_path / "counter.py").write_text(PROGRAM)
    for count, ending in enumerate(["crash", "shutdown", "shutdown"], 1):
        command = [sys.executable, "counter.py", ending]
        ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)
        assert ended.stdout == f"{{{count}}}\n", ended.stderr


@pytest.mark.parametrize(("stored_name", "loads"), [("Box", True), ("Crate", False)])
def test_a_stored_copy_of_the_declared_class_becomes_that_class(monkeypatch, stored_name, loads):
    stored = type(stored_name, (), {"__module__": "__main__"})()
    stored.count = 7
    declared = type("Box", (), {"__module__": "__main__"})
    monkeypatch.setattr(sys.modules["__main__"], "Box", declared, raising=False)
    form = PickleForm(declared)
    arguments = cloudpickle.dumps(stored), allow_own_pickle(), "counter/main", "box"
    if loads:
        box = form.load(form.restore(*arguments))
        assert (type(box), box.count) == (declared, 7)
    else:
        with pytest.raises(Unsavable, match="the declared type is Box"):
            form.restore(*arguments)
