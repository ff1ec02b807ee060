"""A mosquitto whose access rules keep a participant from subscribing, reading or writing. None of that stays silent."""

import json
import signal
from pathlib import Path

import pytest

from participant.runtime.network.transports import mqtt
from protocol.errors import ConfigError
from tests.integration.broker import Broker
from tests.integration.with_servers.network.transport_rig import Network
from tests.support.prerequisites import leave_out
from tests.support.waiting import until

PLUGINS = sorted(Path("/usr/lib").glob("*/mosquitto_dynamic_security.so"))


@pytest.fixture
async def network(tmp_path):
    made = Network("mqtt", tmp_path)
    async with made.stack:
        yield made
    made.broker.kill()


async def test_a_refused_subscription_fails_the_start_and_is_logged_and_retried_later(network, tmp_path, caplog):
    if not PLUGINS:
        leave_out("mosquitto's plugin for dynamic security is not installed")
    rules = tmp_path / "rules.json"
    network.broker = Broker(tmp_path, limit=f"plugin {PLUGINS[0]}\nplugin_opt_config_file {rules}")

    async def restart(*, subscribe):
        network.broker.kill()
        rights = {"publishClientSend": True, "publishClientReceive": True, "subscribe": subscribe, "unsubscribe": True}
        rules.write_text(
            json.dumps({"defaultACLAccess": rights, "groups": [{"groupname": "g"}], "anonymousGroup": "g"})
        )
        await network.broker.start()

    await restart(subscribe=False)
    with pytest.raises(ConfigError, match=r"no subscription to cleancut/shop/ch/\+/a \(Not authorized\)"):
        await network.join("a")
    await restart(subscribe=True)
    a, _, _, b_sink = await network.pair()
    await restart(subscribe=False)
    await until(lambda: "no subscription to cleancut/shop/ch/+/a" in caplog.text)
    assert not a.send("b", b"frame")
    assert "no subscription" in a.silent_peers()["b"]
    await restart(subscribe=True)
    await until(lambda: a.send("b", b"frame") and b_sink.frames)


async def test_acl_file_refuses_no_subscription_but_the_log_lists_them(network, tmp_path, caplog, monkeypatch):
    monkeypatch.setattr(mqtt, "PING_SECONDS", 0.5)
    rights = ["read cleancut/shop/ch/+/a", "write cleancut/shop/ch/a/+", "write cleancut/shop/ch/b/b"]
    (tmp_path / "rules").write_text("".join(f"topic {right}\n" for right in rights))
    network.broker = Broker(tmp_path, limit=f"acl_file {tmp_path}/rules")
    await network.broker.start()
    a, _, b, _ = await network.pair()
    await until(lambda: "refuses our messages to cleancut/shop/ch/b/a (Not authorized)" in caplog.text)
    await until(lambda: "must let us read cleancut/shop/ch/+/b" in caplog.text)
    assert "must let us read" in b.silent_peers()["a"]

    def allow(*more):
        (tmp_path / "rules").write_text("".join(f"topic {rule}\n" for rule in (*rights, *more)))
        network.broker._process.send_signal(signal.SIGHUP)

    allow("read cleancut/shop/ch/+/b")
    await until(lambda: "must let us write cleancut/shop/ch/b/a" in b.silent_peers()["a"])
    allow("readwrite cleancut/#")
    await until(lambda: not b.silent_peers())
    allow("write cleancut/#")
    await until(lambda: "must let us read" in b.silent_peers().get("a", ""))
    assert caplog.text.count("refuses our messages") == 1
    assert "ch/+/a" not in caplog.text
    assert not a.silent_peers()


@pytest.mark.parametrize("limit", ["max_qos 0", "max_inflight_messages 1"])
async def test_peer_greetings_respect_the_limits_that_the_broker_announces(network, tmp_path, limit):
    network.broker = Broker(tmp_path, limit=limit)
    await network.broker.start()
    b, b_sink = await network.join("b")
    b.set_peers({"a": b.address})
    a, _ = await network.join("a")
    a.set_peers(dict.fromkeys([*(f"p{n}" for n in range(40)), "b"], a.address))
    await b_sink.wait(lambda: b_sink.up["a"] == 2)
    assert a.statistics()["disconnections"] == 0


@pytest.mark.parametrize("delivered", ["web1.prod", "web1~prod"])
async def test_an_id_with_dots_is_spelled_as_the_broker_delivers_it(network, tmp_path, delivered):
    """Access rules admit one spelling. The second case imitates RabbitMQ, which delivers no source with dots."""
    rights = ["read cleancut/#", "write cleancut/shop/ch/a/+", f"write cleancut/shop/ch/{delivered}/+"]
    (tmp_path / "rules").write_text("".join(f"topic {right}\n" for right in rights))
    network.broker = Broker(tmp_path, limit=f"acl_file {tmp_path}/rules")
    await network.broker.start()
    plain, _ = await network.join("a")
    dotted, _ = await network.join("web1.prod")
    assert await plain.try_peer("web1.prod") == ""
    assert await dotted.try_peer("a") == ""
