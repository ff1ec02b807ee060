"""A refused batch costs only its bad output, which can be retried. An outage costs none."""

import sqlite3
from dataclasses import dataclass

import msgspec
import pytest

from cleancut import Agent, ConfigError, Context, Participant, handler
from cleancut.sinks import BatchRefused, FencingToken, FileSink, HttpSink, MemorySink, SinkError, SinkOutput, SqlSink
from tests.support.waiting import until


@dataclass
class Emit:
    values: list[int]
    forget: bool = False


class Emitter(Agent, kind="emitter"):
    @handler
    def on_emit(self, ctx: Context, emit: Emit) -> None:
        for value in emit.values:
            ctx.emit("numbers", value)
        if emit.forget:
            ctx.forget()


class AllOrNothing(MemorySink):
    bad = 3

    async def deliver(self, writer, outputs):
        if any(output.value == self.bad for output in outputs):
            raise BatchRefused(self.name, "one of them is unlucky")
        return await super().deliver(writer, outputs)


@pytest.mark.parametrize("forget", [False, True])
async def test_output_that_is_refused_alone_is_kept_across_a_restart(tmp_path, forget):
    sink = AllOrNothing("numbers")

    def start():
        return Participant(hosts=[Emitter], sinks=[sink], folder=tmp_path)

    async with start() as shop:
        await shop.call("emitter/a", Emit([1, 2, 3, 4, 5], forget))
        await until(lambda: sink.values == [1, 2, 4, 5])
    async with start() as shop:
        (letter,) = await until(lambda: shop.dead_letters)
        assert "one of them is unlucky" in letter.reason
        sink.bad = None
        await shop.retry_dead_letters()
        await until(lambda: sink.values == [1, 2, 4, 5, 3])


async def test_output_that_a_file_cannot_encode_holds_up_no_other(tmp_path):
    path = tmp_path / "numbers"
    sink = FileSink("numbers", path, encode=lambda output: b"%d " % (6 // output.value))
    async with Participant(hosts=[Emitter], sinks=[sink], folder=tmp_path / "shop") as shop:
        await shop.call("emitter/a", Emit([1, 0, 2]))
        await until(lambda: shop.statistics()["outputs_delivered"] == 2)
        assert ["ZeroDivisionError" in letter.reason for letter in shop.dead_letters] == [True]
    assert path.read_text() == "6 3 "


@pytest.mark.parametrize("kind", ["file", "sql", "http"])
async def test_outage_in_a_sinks_function_refuses_nothing(tmp_path, kind):
    def encode(_):
        raise ConnectionRefusedError("the schema registry is down")

    sink = {
        "file": FileSink("numbers", tmp_path / "numbers", encode=encode),
        "sql": SqlSink("numbers", lambda: sqlite3.connect(tmp_path / "db"), "unused", row=encode),
        "http": HttpSink("numbers", "http://127.0.0.1:1", encode=encode),
    }[kind]
    with pytest.raises(SinkError, match="registry is down") as failure:
        await sink.deliver(FencingToken("a", 1, 1), [SinkOutput("0" * 32, "emitter/a", msgspec.msgpack.encode(1))])
    await sink.close()
    assert not isinstance(failure.value, BatchRefused)


async def test_impossible_size_of_batches_is_refused(tmp_path):
    sink = MemorySink("numbers")
    sink.outputs_per_batch = 0
    with pytest.raises(ConfigError, match="outputs_per_batch"):
        async with Participant(hosts=[Emitter], sinks=[sink], folder=tmp_path):
            pass
