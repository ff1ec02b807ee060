"""Starts message brokers for tests on free local ports."""

import secrets
import socket
import subprocess
from contextlib import closing, contextmanager

from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition
from confluent_kafka.admin import AclBinding, AclBindingFilter, AdminClient, NewTopic, OffsetSpec

from simulations.processes.demo.ports import free_ports
from simulations.processes.kafka import KafkaCluster
from tests.support.prerequisites import need_kafka, program
from tests.support.servers.redis_server import _die_with_parent
from tests.support.waiting import block_until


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


@contextmanager
def kafka_cluster(folder, brokers=1, **options):
    """Start Apache Kafka with the options of `KafkaCluster`. Each node costs several seconds of CPU."""
    need_kafka()
    with KafkaCluster(folder, brokers, **options) as cluster:
        yield Kafka(cluster.servers, cluster)


class Kafka:
    """An administrator's clients. `cluster` is None if the test has not started the brokers."""

    def __init__(self, servers, cluster=None):
        self.servers = servers
        self.cluster = cluster
        self.config = {"bootstrap.servers": servers, "log_level": 0}
        self.admin = AdminClient(self.config)

    def topic(self, partitions=1, name="", config=None, **placement):
        """Create a topic. `placement` is `replication_factor` or `replica_assignment`."""
        name = name or f"test-{secrets.token_hex(4)}"
        self.admin.create_topics([NewTopic(name, partitions, config=config or {}, **placement)])[name].result()
        block_until(lambda: self._serves(name, partitions))
        return name

    def _serves(self, topic, partitions):
        # The controller confirms a topic before the brokers have heard of it.
        self.admin.list_topics(topic, timeout=30)  # `list_offsets` would keep using a cached "unknown topic"
        wanted = {TopicPartition(topic, number): OffsetSpec.latest() for number in range(partitions)}
        return not any(future.exception() for future in self.admin.list_offsets(wanted, request_timeout=5).values())

    def allow(self, user, operations, resource, name, pattern="LITERAL"):
        """Grant rights, as in `allow("shop", "READ DESCRIBE", "TOPIC", "orders")`."""
        rule = (resource, name, pattern, f"User:{user}", "*")
        bindings = [AclBinding(*rule, operation, "ALLOW") for operation in operations.split()]
        for future in self.admin.create_acls(bindings).values():
            future.result()
        granted = AclBindingFilter(*rule, "ANY", "ALLOW")
        block_until(lambda: set(bindings) <= set(self.admin.describe_acls(granted).result()))

    def produce(self, topic, values, partition=0, key="ann"):
        producer = Producer(self.config)
        for value in values:
            producer.produce(topic, str(value), key=key, partition=partition)
        assert producer.flush(30) == 0

    def values(self, topic, partition=0):
        """Return the committed values of a partition."""
        values = []
        with closing(Consumer(self.config | {"group.id": "test", "enable.partition.eof": True})) as consumer:
            consumer.assign([TopicPartition(topic, partition, OFFSET_BEGINNING)])
            while (message := consumer.poll(30)).error() is None:
                values.append(message.value())
        return values

    def group_offsets(self, group, topic):
        """Return a group's committed offsets, by partition."""
        # Not `list_consumer_group_offsets`: it crashes the process if the group's coordinator is not ready.
        numbers = self.admin.list_topics(topic, timeout=30).topics[topic].partitions
        with closing(Consumer(self.config | {"group.id": group})) as consumer:
            committed = consumer.committed([TopicPartition(topic, number) for number in numbers], timeout=30)
        return {each.partition: each.offset for each in committed if each.offset >= 0}
