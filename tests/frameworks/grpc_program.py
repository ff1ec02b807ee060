"""Makes each kind of gRPC call from a strict handler, without a step and then in one. Prints the outcomes as JSON."""

import asyncio
import json
import sys
from concurrent.futures import ThreadPoolExecutor

import grpc

from cleancut import Agent, CallFailed, Participant, Say, handler, record_model_calls
from cleancut.adapters import model_step

MODEL = "/xai_api.Chat/GetCompletion"
NO_PROXY = [("grpc.enable_http_proxy", 0)]
CALLS = {}
RECEIVED = []


class AnswersAnyMethod(grpc.GenericRpcHandler):
    def service(self, details):
        RECEIVED.append(details.method)
        return grpc.unary_unary_rpc_method_handler(lambda request, context: b"answer")


class Desk(Agent, kind="desk"):
    @handler
    async def on_say(self, ctx, say: Say) -> None:
        async def request() -> None:
            await CALLS[say.text]()

        if str(ctx.self_id) == "desk/step":
            await model_step(request)
        else:
            await request()


async def try_call(host, name):
    RECEIVED.clear()
    refused = False
    try:
        await host.call("desk/plain", Say(name), timeout=60)
    except CallFailed as error:
        refused = MODEL in str(error) and "model_step" in str(error)
    await host.call("desk/step", Say(name), timeout=60)
    return {"refused": refused, "sent": len(RECEIVED)}


async def main():
    server = grpc.server(ThreadPoolExecutor(1), [AnswersAnyMethod()])
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    server.start()
    channel = grpc.insecure_channel(address, NO_PROXY)
    async_channel = grpc.aio.insecure_channel(address, NO_PROXY)
    # As with a client at module level, this stub is older than the checks.
    stub = channel.unary_unary(MODEL)
    CALLS.update(
        {
            "blocking": lambda: asyncio.to_thread(stub, b""),
            "with_call": lambda: asyncio.to_thread(stub.with_call, b""),
            "future": lambda: asyncio.to_thread(stub.future(b"").result),
            "stream": lambda: asyncio.to_thread(list, channel.unary_stream(MODEL)(b"")),
            "async": lambda: async_channel.unary_unary(MODEL)(b""),
            "async stream": lambda: async_channel.stream_stream(MODEL)(iter([b""])).read(),
            "not a model": lambda: async_channel.unary_unary("/shop.Stock/Get")(b""),
        }
    )
    record_model_calls()
    async with async_channel, Participant(hosts=[Desk], folder=sys.argv[1], strict=True) as host:
        print(json.dumps({name: await try_call(host, name) for name in CALLS}))
    channel.close()
    server.stop(None).wait()


if __name__ == "__main__":
    asyncio.run(main())
