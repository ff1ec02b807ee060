"""Starts message brokers for tests on free local ports."""

import os
import secrets
import socket
import subprocess
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from simulations.processes.bench.measurements.stream import find_broker
from simulations.processes.demo.ports import free_ports
from tests.prerequisites import program
from tests.redis_server import _die_with_parent
from tests.waiting import block_until


class Server:
    def __init__(self, command, port):
        self._command = command
        self.port = port

    def start(self):
        quiet = subprocess.DEVNULL
        self._process = subprocess.Popen(self._command, stdout=quiet, stderr=quiet, preexec_fn=_die_with_parent)  # noqa: PLW1509
        block_until(self._listens)

    def _listens(self):
        assert self._process.poll() is None, f"{self._command} has exited"
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0

    def stop(self):
        self._process.terminate()
        self._process.wait()

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *_):
        self.stop()


def mosquitto(folder):
    (port,) = free_ports(1)
    config = folder / "mosquitto.conf"
    config.write_text(
        f"listener {port} 127.0.0.1\nallow_anonymous true\nuser root\nmax_packet_size 10000\n"
        f"persistence true\npersistence_location {folder}/\n"
    )
    return Server([program("mosquitto"), "-c", str(config)], port)


def kafka_program():
    command = find_broker()
    if command is None:
        report = pytest.fail if os.environ.get("CI") == "true" else pytest.skip
        report("no Kafka broker: run `make kafka-broker`, or set TEST_KAFKA_SERVERS")
    return command


@contextmanager
def kafka_broker(folder):
    """Use the broker in TEST_KAFKA_SERVERS, or start the compatible one that `make kafka-broker` installs."""
    if servers := os.environ.get("TEST_KAFKA_SERVERS"):
        yield Kafka(servers, None)
        return
    command = kafka_program()
    # Prefer the binary to its launcher script: terminating the script would leave the server running.
    command = next(Path(command).parents[1].glob("lib/*/site-packages/noida_db/noida-db"), command)
    (port,) = free_ports(1)
    options = ["--only", "kafka", "--host", "127.0.0.1", "--kafka-port", str(port), "--data-dir", str(folder)]
    with Server([command, "start", *options], port) as server:
        yield Kafka(f"127.0.0.1:{port}", server)


class Kafka:
    def __init__(self, servers, server):
        self.servers = servers
        self.server = server
        self.config = {"bootstrap.servers": servers, "log_level": 0}
        self.admin = AdminClient(self.config)

    def topic(self, partitions=1, name="", config=None):
        name = name or f"test-{secrets.token_hex(4)}"
        self.admin.create_topics([NewTopic(name, partitions, config=config or {})])[name].result()
        return name

    def produce(self, topic, values, partition=0, key="ann"):
        producer = Producer(self.config)
        for value in values:
            producer.produce(topic, str(value), key=key, partition=partition)
        assert producer.flush(30) == 0

    def values(self, topic):
        """Return the committed values of the first partition."""
        values = []
        with closing(Consumer(self.config | {"group.id": "test", "enable.partition.eof": True})) as consumer:
            consumer.assign([TopicPartition(topic, 0, OFFSET_BEGINNING)])
            while (message := consumer.poll(30)).error() is None:
                values.append(message.value())
        return values
