"""A broker's rules can admit the MQTT transport by its client id."""

import pytest

from cleancut import ConfigError
from participant.runtime.network.transports.mqtt import MqttSettings, MqttTransport
from simulations.processes.demo.ports import free_ports
from tests.support.prerequisites import program
from tests.support.servers.brokers import Server


@pytest.fixture
def url(tmp_path):
    (port,) = free_ports(1)
    config = tmp_path / "config"
    config.write_text(f"listener {port} 127.0.0.1\nallow_anonymous true\nuser root\nclientid_prefixes cleancut-shop-\n")
    with Server([program("mosquitto"), "-c", str(config)], port):
        yield f"mqtt://127.0.0.1:{port}"


async def count_connections(url, cluster):
    transport = MqttTransport(cluster=cluster, participant="web1", settings=MqttSettings.from_url(url))
    await transport.start(None)
    await transport.close()
    return transport.statistics()["connections"]


async def test_the_default_id_starts_with_the_clusters_name(url):
    assert await count_connections(url, "shop") == 1


async def test_a_refused_id_is_named_and_the_url_can_set_another(url):
    with pytest.raises(ConfigError, match=r"cleancut-bank-web1-.*\?client_id="):
        await count_connections(url, "bank")
    assert await count_connections(url + "?client_id=cleancut-shop-{worker}", "bank") == 1
