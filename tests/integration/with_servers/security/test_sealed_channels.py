"""Channels with separate keys, over real sockets and a real mosquitto."""

import asyncio
import logging
import subprocess
from contextlib import AsyncExitStack, suppress

import aiomqtt
import msgspec
import pytest
from aiohttp import web

from coordinator.cli.root import run
from participant.runtime.api.calling.api_link import ApiLink, Endpoints
from participant.runtime.network.transports.mqtt import MqttSettings, MqttTransport
from participant.runtime.network.transports.sealed import _NONCE_BYTES, PairKeys, SealedTransport
from participant.runtime.network.transports.shared_port import stop_accepting
from participant.runtime.network.transports.websocket.transport import WebSocketTransport
from protocol.channels.addresses import with_key
from protocol.channels.frames import HEADER_BYTES, FrameCodec
from protocol.control.hosts import HOST_HEADER, Hosts, hosts_of
from protocol.host_certificates import own_context
from protocol.keys import ClusterKeys
from protocol.limits import NEIGHBOURS
from protocol.members import Member
from tests.integration.broker import Broker
from tests.integration.relay import Relay
from tests.support.prerequisites import program
from tests.support.waiting import until

CODEC = FrameCodec("shop", ClusterKeys.from_secret(bytes(range(32))))
CANARY = b"canary7f3a9c"


def frame(source, target, body=CANARY):
    numbers = {"incarnation": 1, "source_session": 1, "target_session": 2, "epoch": 0, "first": 1, "ack": 0, "count": 1}
    return CODEC.encode(**numbers, source=source, target=target, body=body)


class Sink:
    def __init__(self):
        self.frames = []
        self.up = set()

    def frame_received(self, frame):
        self.frames.append(frame)

    def peer_connected(self, peer):
        self.up.add(peer)

    def peer_disconnected(self, peer, reason):
        self.up.discard(peer)


@pytest.fixture
async def join():
    async def join(name, broker=None, user=None):
        keys = PairKeys(name)
        sink = Sink()
        if broker is None:
            inner = WebSocketTransport(cluster="shop", participant=name, keys=keys)
        else:
            settings = MqttSettings.from_url(broker.url, username=user or name, password="word")
            inner = MqttTransport(cluster="shop", participant=name, settings=settings)
        end = SealedTransport(inner, keys)
        await end.start(sink)
        stack.push_async_callback(end.close)
        end.inner = inner
        end.sink = sink
        end.name = name
        return end

    async with AsyncExitStack() as stack:
        yield join


async def meet(*ends):
    for end in ends:
        end.set_peers({other.name: other.address for other in ends if other is not end})
    await until(lambda: all(len(end.sink.up) == len(ends) - 1 for end in ends))


async def arrives(sender, receiver, body=CANARY):
    sent = frame(sender.name, receiver.name, body)
    assert sender.send(receiver.name, sent)
    await until(lambda: sent in receiver.sink.frames)


class Tap(Relay):
    seen = b""

    async def _copy(self, reader, writer, gate):
        with suppress(OSError):
            while data := await reader.read(1 << 16):
                self.seen += data
                writer.write(data)
        writer.close()


async def test_the_network_sees_no_message_small_or_large(join):
    a = await join("a")
    b = await join("b")
    port = b.inner.address.rpartition(":")[2]
    async with Tap(int(port)) as tap:
        a.set_peers({"b": b.address.replace(f":{port}#", f":{tap.port}#")})
        b.set_peers({"a": a.address})
        await until(lambda: a.sink.up and b.sink.up)
        for body in (CANARY, CANARY * 100_000):
            await arrives(a, b, body)
            await arrives(b, a, body)
        assert len(tap.seen) > 2_400_000
        assert CANARY not in tap.seen
        await a.close()
        await until(lambda: not b.sink.up)


async def test_peer_cannot_forge_modify_or_reflect_anothers_frames(join):
    a = await join("a")
    b = await join("b")
    m = await join("m")
    await meet(a, b, m)
    caught = []
    send = a.inner.send
    a.inner.send = lambda peer, data: caught.append(data) or send(peer, data)
    await arrives(a, b)
    (real,) = caught
    changed = [real[:at] + bytes([real[at] ^ 1]) + real[at + 1 :] for at in range(len(real))]
    wrong = [frame("a", "b"), real.replace(b"\1\1ab", b"\1\1mb"), *changed, *(real[:at] for at in range(len(real)))]

    assert m.send("b", frame("a", "b", b"in a's name"))
    for forged in wrong:
        assert m.inner.send("b", forged)
    assert m.inner.send("a", real.replace(b"\1\1ab", b"\1\1ba"))
    await arrives(m, b)
    await arrives(m, a)

    assert b.sink.frames == [frame("a", "b"), frame("m", "b")]
    assert a.sink.frames == [frame("m", "a")]
    assert b.statistics()["frames_unopened"] == len(wrong) + 1


class Wire:
    """One end without a network: it keeps what it would send, and what it has opened."""

    address = "ws://nowhere"

    def __init__(self, name):
        self.keys = PairKeys(name)
        self.sent = []
        self.opened = Sink()
        self.end = SealedTransport(self, self.keys)
        self.end._sink = self.opened

    def set_peers(self, peers):
        pass

    def send(self, peer, data):
        self.sent.append(data)


def pair():
    a = Wire("a")
    b = Wire("b")
    a.end.set_peers({"b": b.end.address})
    b.end.set_peers({"a": a.end.address})
    return a, b


def test_no_two_frames_have_the_same_key_and_nonce():
    a, b = pair()
    for _ in range(2):
        a.end.send("b", frame("a", "b"))
        b.end.send("a", frame("b", "a"))
    body = HEADER_BYTES + len("ab") + _NONCE_BYTES
    assert len({sent_frame[body : body + len(CANARY)] for sent_frame in a.sent + b.sent}) == 4


def test_public_keys_alone_cannot_decrypt_a_frame():
    (a, b) = pair()
    onlooker = Wire("b")
    onlooker.keys.public = b.keys.public
    onlooker.end.set_peers({"a": a.end.address})
    a.end.send("b", frame("a", "b"))
    for receiver in (b, onlooker):
        receiver.end.frame_received(a.sent[0])
    assert b.opened.frames == [frame("a", "b")]
    assert onlooker.opened.frames == []


def test_no_frames_are_exchanged_with_a_peer_that_left_the_topology():
    a, b = pair()
    b.end.set_peers({})
    a.end.send("b", frame("a", "b"))
    b.end.frame_received(a.sent[0])
    b.end.send("a", frame("b", "a"))
    assert not b.opened.frames
    assert not b.sent


@pytest.mark.parametrize("name", ["a", "b"])
async def test_a_connection_needs_at_both_ends_the_key_that_was_registered(join, name, caplog):
    caplog.set_level(logging.INFO)
    registered = await join(name)
    false = await join(name)
    other = await join("b" if name == "a" else "a")
    false.set_peers({other.name: other.address})
    other.set_peers({name: f"{false.inner.address}#{registered.address.partition('#')[2]}"})

    await until(lambda: "does not know the key with which it has registered" in caplog.text)
    assert not other.sink.up
    assert not false.sink.up

    await meet(registered, other)
    await arrives(registered, other)


@pytest.mark.parametrize("key", ["", "#", "#é", "#AAAA", "#" + "A" * 43 + "="])
async def test_a_peer_without_a_usable_key_gets_nothing_and_is_reported(join, key):
    b = await join("b")
    b.set_peers({"a": f"ws://127.0.0.1:1{key}"})

    assert not b.send("a", frame("b", "a"))
    assert b.silent_peers() == {"a": "it has registered no key"}


@pytest.mark.parametrize("case", ["right", "other certificate", "no key", "claimed twice"])
async def test_a_caller_shows_its_token_to_no_host_and_a_ticket_only_to_the_right_one(case):
    (tls, certificate) = own_context()
    shown = []
    members = []

    async def answer(request):
        if request.secure:
            shown.append(request.headers["Authorization"])
        hosts = hosts_of(members, plain=False, ticket=lambda process: "ticket")
        listed = msgspec.to_builtins(Hosts(cluster="shop", hosts=hosts))
        return web.json_response(listed, headers={HOST_HEADER: "a"} if request.secure else {})

    runner = web.ServerRunner(web.Server(answer))
    await runner.setup()
    for context in (None, tls):
        await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=context).start()
    coordinator, host = (f"127.0.0.1:{port}" for _, port in runner.addresses)
    certificate = bytes(32) if case == "other certificate" else certificate
    address = f"ws://{host}" if case == "no key" else with_key(f"ws://{host}", bytes(32), certificate)
    for name in "am" if case == "claimed twice" else "a":
        members.append(
            Member(id=name, session=len(members) + 1, address=address, agents=(f"till/{name}",), targets=None)
        )
    link = ApiLink(lambda: Endpoints((f"http://{coordinator}",), "own"))

    async def settled():
        await link.ask("GET", "inputs/x", agent="till/a")
        return link._finder.directory.hosts and not link._finder._lookups and (shown or case != "right")

    try:
        await until(settled)
    finally:
        await link.close()
        await runner.cleanup()
    assert set(shown) == ({"Bearer ticket"} if case == "right" else set())


async def test_the_printed_rules_keep_each_login_to_its_topics_and_the_broker_sees_no_message(join, tmp_path, capsys):
    assert run(["mqtt", "acl", "--cluster", "shop", "--login", "pods=w-1,w-2", "--login", "all=*"]) == 0
    (tmp_path / "rules").write_text(capsys.readouterr().out)
    broker = Broker(tmp_path, password="word", limit=f"acl_file {tmp_path}/rules")
    with (tmp_path / "passwords").open("w") as file:
        file.writelines(f"{user}:word\n" for user in ("a", "m", "pods", "all"))
    await asyncio.to_thread(subprocess.run, [program("mosquitto_passwd"), "-U", tmp_path / "passwords"], check=True)
    await broker.start()

    def client(user):
        return aiomqtt.Client("127.0.0.1", broker.port, username=user, password="word")

    try:
        async with client("m") as m, client("all") as watcher:
            await m.subscribe("#")
            await watcher.subscribe("#")
            a = await join("a", broker)
            w = await join("w-1", broker, "pods")
            await meet(a, w)
            await arrives(a, w)
            await arrives(w, a)
            for topic in ("a/w-1", "w-1/a", "m/m"):
                await m.publish(f"cleancut/shop/ch/{topic}", b"from m", qos=1)

            assert (await anext(m.messages)).topic.value == "cleancut/shop/ch/m/m"
            seen = []
            while (message := await anext(watcher.messages)).payload != b"from m":
                seen.append(message.payload)
            assert message.topic.value == "cleancut/shop/ch/m/m"
            assert len([payload for payload in seen if payload]) == 2
            assert CANARY not in b"".join(seen)

        await w.close()
        again = await join("w-1", broker, "pods")
        await meet(a, again)
        await arrives(again, a, b"a new process, at the same address")
        await again.close()
        await a.close()
    finally:
        broker.kill()


@pytest.mark.parametrize("login", ["pods", "=a", "pods=w-*", "pods=a/b", "x\ntopic readwrite #=a", "pods="])
def test_a_login_that_would_widen_the_rules_is_refused(login, capsys):
    assert run(["mqtt", "acl", "--cluster", "shop", "--login", login]) == 2
    assert not capsys.readouterr().out


async def test_relayed_callback_requests_reach_the_inner_transport(join):
    ends = [await join(f"p{number}") for number in range(NEIGHBOURS + 2)]
    await meet(*ends)
    first, *_, last = ends
    await stop_accepting(first.inner._server)
    assert not last.send(first.name, frame(last.name, first.name, CANARY))
    assert last.awaited_callbacks() == [first.name]
    first.call_back(last.name)
    await until(lambda: not last.awaited_callbacks())
    await arrives(last, first)
