"""Coordinators behind nginx and HAProxy, with the settings of docs/reference/services.md; and what a proxy may get
wrong.
"""

import asyncio
import io
import json
import re
import signal
import socket
import ssl
import subprocess
from contextlib import AsyncExitStack, contextmanager, suppress
from dataclasses import dataclass

import aiohttp
import pytest
from aiohttp import web

from coordinator.certificates import make_certificates
from coordinator.runtime.http.signed_requests import signer
from participant import Agent, Context, handler
from participant.runtime.network.connection.client import ControlClient, WebSocketDialer
from participant.runtime.network.connection.watchdog import notify
from protocol.control.messages import RegisterRefused, encode_control
from protocol.ids import coordinator_id
from simulations.processes.demo.ports import free_ports
from tests.integration.coordinators import CLUSTER, Cluster, LinkProxy, cluster
from tests.integration.in_process.messaging.aiohttp_peer import theirs
from tests.integration.with_servers.participants.control_fakes import DeadDialer, Sink
from tests.support.abrupt import AbruptParticipant
from tests.support.clusters.cli_cluster import COMMAND
from tests.support.manual.doc_pages import ROOT, blocks
from tests.support.prerequisites import program
from tests.support.waiting import until

pytestmark = pytest.mark.timeout(180)
PAGE = ROOT / "docs/reference/services.md"


@pytest.fixture
async def stack():
    async with AsyncExitStack() as made:
        yield made


@dataclass
class Text:
    text: str


class Scale(Agent, kind="scale"):
    @handler
    def on_text(self, ctx: Context, message: Text) -> int:
        return len(message.text)


class Tap(LinkProxy):
    """The network before a coordinator's own port, with somebody who reads along."""

    read = b""

    async def _forward(self, reader, writer):
        with suppress(ConnectionError):
            while data := await reader.read(1 << 16):
                self.read += data
                writer.write(data)
        writer.close()


def shown(language):
    [block] = blocks(PAGE, language)
    return block.text


@contextmanager
def proxy(name, folder, port, coordinators, without=None):
    """The page's settings with this test's addresses and files.

    The line that begins with `without` becomes a comment.
    """
    text = re.sub(":?7443", f"127.0.0.1:{port}", shown(name).replace("/etc/cleancut", str(folder)))
    text = text.replace(without, "#") if without else text
    for number, coordinator in enumerate(coordinators, 1):
        text = text.replace(f"10.0.0.{number}:7400", coordinator.http)
    assert "10.0.0." not in text
    settings = folder / f"{name}.conf"
    command = [program(name), "-f", settings]
    if name == "nginx":
        own = "".join(f"{kind}_temp_path {kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
        text = f"daemon off; master_process off; pid nginx.pid; events {{}} http {{ access_log off; {own}\n{text} }}"
        command = [program(name), "-p", folder, "-e", "stderr", "-c", settings]
    settings.write_text(text)
    with subprocess.Popen(command) as process:
        try:
            yield
        finally:
            process.kill()


def make_proxy_certificate(folder):
    make_certificates(folder, {coordinator_id("proxy"): ["127.0.0.1", "cleancut.example"]})
    (folder / "proxy-and-key.pem").write_text((folder / "proxy.pem").read_text() + (folder / "proxy.key").read_text())
    return str(folder / "ca.pem")


async def tapped_cluster(folder, stack):
    """Three coordinators that know each other's API only through taps."""
    made = Cluster(folder, 3, {"kind": "manual", "pause_ms": 0}, shown("toml"))
    taps = []
    for coordinator, port in zip(made.coordinators, free_ports(3), strict=True):
        taps.append(Tap(port, int(coordinator.http.rpartition(":")[2])))
        for other in set(made.coordinators) - {coordinator}:
            other.config.write_text(other.config.read_text().replace(f'"{coordinator.http}"', f'"127.0.0.1:{port}"'))
    for line in (*taps, *made.lines.values()):
        stack.callback(line.close)
    made.session = await stack.enter_async_context(aiohttp.ClientSession())
    await asyncio.gather(*(tap.start() for tap in taps))
    for coordinator in made.coordinators:
        stack.push_async_callback(coordinator.end, signal.SIGKILL)
    await made.start()
    for coordinator in made.coordinators:
        await made.wait_for_leader_contact(coordinator)
    return made, taps


@pytest.mark.thorough
async def test_the_documented_proxies_work_and_no_token_bypasses_them(tmp_path, stack):
    made, taps = await tapped_cluster(tmp_path, stack)
    ca = make_proxy_certificate(tmp_path / "proxy")
    trust = ssl.create_default_context(cafile=ca)
    urls = {}
    hosts = {}

    async def ask(name, method, path, body=None):
        headers = {"Authorization": f"Bearer {made.keys.token('operator')}", "Host": "cleancut.example:7443"}
        data = body and io.BytesIO(json.dumps(body).encode())
        with suppress(aiohttp.ClientConnectorError):
            async with made.session.request(method, urls[name] + path, data=data, headers=headers, ssl=trust) as answer:
                return await answer.json() if answer.ok else None

    async def weighs(name, size):
        body = {"type": "Text", "body": {"text": "x" * size}}
        return (await ask(name, "POST", f"/v1/agents/scale/{name}/messages?wait=20s", body) or {}).get("reply") == size

    def command(name, *arguments):
        options = ["--coordinators", urls[name], "--ca", ca, "--secret-file", str(made.secret_file), "--json"]
        ended = subprocess.run([*COMMAND, *arguments, *options], capture_output=True, text=True, check=False)
        assert ended.returncode == 0, ended.stdout + ended.stderr
        return json.loads(ended.stdout)

    def host(name, url):
        settings = {"cluster": CLUSTER, "store": made.store_url, "secret_file": str(made.secret_file), "ca_file": ca}
        return AbruptParticipant(Scale(name), id=name, coordinators=[url], local=tmp_path / f"{name}.local", **settings)

    for name, port in zip(("nginx", "haproxy"), free_ports(2), strict=True):
        urls[name] = f"https://127.0.0.1:{port}"
        stack.enter_context(proxy(name, tmp_path / "proxy", port, made.coordinators))
        await until(lambda name=name: ask(name, "GET", "/v1/status"), f"{name} answers")
        hosts[name] = await stack.enter_async_context(host(name, urls[name]))
        await hosts[name].wait_member()
    for name in urls:
        for size in (2_000_000, 1, 2):  # three in a row, so that followers get some
            assert await weighs(name, size)
        assert (await asyncio.to_thread(command, name, "epoch", "trigger"))["state"] == "committed"

    # A watchdog that reaches only a follower.
    leader = await made.leader()
    follower = next(coordinator for coordinator in made.coordinators if coordinator is not leader)
    boot_id = hosts["nginx"]._driver.coordinators.register_message().boot_id
    message = {"participant": "nginx", "boot_id": boot_id, "sentence": "held"}
    report = {"token": made.keys.participant_token("nginx"), "ca_file": None, "message": message}

    async def is_known_as_busy():
        await asyncio.to_thread(notify, follower.url, report)
        return "held" in [row["detail"] for row in (await made.get("/v1/status", leader))["alerts"]["listed"]]

    await until(is_known_as_busy)

    await leader.end(signal.SIGKILL)
    await made.leader(other_than=leader.name)
    for name in urls:
        await until(lambda name=name: weighs(name, 3), f"the participant behind {name} has found the new leader")

    read = b"".join(tap.read for tap in taps)
    assert b"/messages" in read
    assert b"GET /v1/participant" not in read
    assert b"Bearer" not in read
    assert b"cc1." not in read


async def test_coordinator_handles_proxy_health_checks_and_missing_headers(tmp_path, stack):
    running = await stack.enter_async_context(cluster(tmp_path))
    url = running.c1.url
    token = running.keys.token("operator")

    def is_healthy_without_a_host():
        with socket.create_connection(running.c1.http.split(":")) as connection:
            connection.sendall(b"GET /healthz HTTP/1.0\r\n\r\n")
            return connection.recv(12).endswith(b"200")

    await until(is_healthy_without_a_host)

    async def signed(sign, path="/v1/policy", body=b"{}", method="PUT"):
        async with running.session.request(method, url + path, data=body, middlewares=sign) as answer:
            return answer.status

    def changing(**changes):
        async def change(request, send):
            for name, value in changes.items():
                setattr(request, name, value(getattr(request, name)))
            return await send(request)

        return change

    right = signer(token, b"{}")
    assert await signed([right]) == 200
    assert await signed([signer(running.keys.token("viewer"), b"{}")]) == 403
    assert await signed([signer(running.keys.participant_token("p.1"), b"{}")]) == 403
    assert await signed([signer(token[:-1], b"{}")]) == 401
    assert await signed([right], body=b'{"pause_ms": 1}') == 401
    assert await signed([right], "/v1/agents/a/b/messages", b'{"type": "T"}', "POST") == 401
    assert await signed([right], "/v1/dead-letters/drop", b'{"all": true}', "POST") == 401
    assert await signed([right, changing(method=lambda _: "GET")]) == 401
    assert await signed([right, changing(url=lambda old: old.with_query(fresh=1))]) == 401

    trust = ssl.create_default_context(cafile=make_proxy_certificate(tmp_path / "proxy"))
    dialer = WebSocketDialer(running.keys.token("participant"), trust)
    for left_out, said in [
        ("Host", "is not 'cleancut'; add the name to `hosts`"),
        ("Upgrade", "must pass the headers"),
    ]:
        [port] = free_ports(1)

        async def refusal(port=port):
            with pytest.raises(ConnectionError) as caught:
                await dialer.dial(f"https://127.0.0.1:{port}")
            return "HTTP status" in str(caught.value) and str(caught.value)

        with proxy("nginx", tmp_path / "proxy", port, [running.c1] * 3, without=f"proxy_set_header {left_out}"):
            assert said in await until(refusal)


@pytest.mark.parametrize(("status", "hint"), [(401, "Authorization"), (403, "a proxy")])
async def test_a_proxy_refusal_is_not_reported_as_a_wrong_secret(stack, status, hint):
    async def refuse(_):
        return web.Response(status=status)

    with pytest.raises(OSError, match=f"status {status} .*{hint}"):
        await WebSocketDialer("token", None).dial(await theirs(stack, refuse))


class Follower(DeadDialer):
    """Whoever is dialed says that the leader is at `hint`."""

    hint = ""

    async def dial(self, url):
        self.dialed.append(url)
        return self

    async def receive_bytes(self):
        return encode_control(RegisterRefused(code="not-leader", sentence="", leader=self.hint))

    async def send_bytes(self, data): ...

    async def close(self): ...


@pytest.mark.parametrize(
    ("given", "hint", "followed"),
    [
        (["https://127.0.0.1:1"], "http://127.0.0.1:3", False),
        (["http://127.0.0.1:1", "https://127.0.0.1:2"], "http://127.0.0.1:3", False),
        (["https://127.0.0.1:1"], "https://127.0.0.1:3", True),
        (["127.0.0.1:1"], "http://127.0.0.1:3", True),
    ],
)
async def test_a_hint_that_leaves_tls_is_not_followed_and_the_log_says_what_to_set(given, hint, followed, caplog):
    dialer = Follower()
    dialer.hint = hint
    client = ControlClient(coordinators=given, token="token", dialer=dialer)
    await client.start(Sink())
    await until(lambda: hint in dialer.dialed or "give `coordinators` an https:// address" in caplog.text)
    await client.close()
    assert (hint in dialer.dialed) == followed
