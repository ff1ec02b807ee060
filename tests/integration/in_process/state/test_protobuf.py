"""Protobuf classes as messages, values, answers, outputs and results of steps."""

from dataclasses import dataclass

import pytest
from google.protobuf.api_pb2 import Api, Method

from participant import Agent, Context, handler, keyed, value
from participant.sinks import MemorySink
from participant.state.encoding.schema import Schema
from participant.testing import Cluster
from protocol.errors import Unsavable


async def look_up(method: Method) -> Method:
    return Method(name=method.name, request_streaming=True)


@dataclass
class Pair:
    first: Method | None
    rest: list[Method]


class Registry(Agent, kind="registry"):
    api = value(Api, default=Api(name="shop"))
    methods = keyed(str, Method)

    @handler
    async def on_method(self, ctx: Context, method: Method) -> Api:
        self.methods[method.name] = await ctx.step(look_up, method, idempotent=True)
        self.api.methods.append(method)
        ctx.emit("seen", method)
        ctx.after(60, method)
        return self.api


async def test_protobuf_values_can_be_sent_mutated_and_restored(tmp_path):
    async with Cluster(Registry("a"), sinks=[MemorySink("seen")], local=str(tmp_path)) as cluster:
        await cluster.send("registry/a", Method(name="buy"), token="t")
        await cluster.idle()
        epoch = await cluster.epoch()
        assert epoch.outputs("registry/a") == [("seen", {"name": "buy"})]
        assert epoch.timers("registry/a")[0][1] == Method(name="buy")
        assert len((await cluster.call("registry/a", Method(name="sell"))).methods) == 2
        await cluster.restore(epoch)
        assert cluster["registry/a"].api.methods[0] == Method(name="buy")
        assert cluster["registry/a"].methods["buy"] == Method(name="buy", request_streaming=True)


def test_protobuf_values_nest_and_keep_unknown_fields():
    pair = Pair(Method.FromString(b"\x0a\x01a\xf8\x06\x07"), [Method(name="b"), Method()])
    copy = Schema(Pair).load(Schema(Pair).encode(pair, "a/b", "x"))
    assert copy == pair
    assert copy.first.SerializeToString().endswith(b"\xf8\x06\x07")


@pytest.mark.parametrize(("declared", "given"), [(Method, Api(name="a")), (Method, {}), (object, Method())])
def test_a_protobuf_value_that_cannot_round_trip_is_refused(declared, given):
    with pytest.raises(Unsavable, match="declare"):
        Schema(declared).encode(given, "a/b", "x")


def test_protobuf_messages_can_be_posted_as_json():
    assert Schema(Method).decode_json(b'{"requestStreaming": true}') == Method(request_streaming=True)
    with pytest.raises(ValueError, match="nmae"):
        Schema(Method).decode_json(b'{"nmae": "a"}')
