import os

import pytest

from tests.support.programs.stream_shop import PAID
from tests.support.servers.brokers import Kafka, kafka_cluster
from tests.support.servers.redis_server import RedisServer


@pytest.fixture(autouse=True)
def _empty_bank():
    PAID.clear()


@pytest.fixture(scope="session")
def kafka(tmp_path_factory):
    """One broker that all tests share, because a JVM is slow to start. A test that stops a broker starts its own."""
    if servers := os.environ.get("TEST_KAFKA_SERVERS"):
        yield Kafka(servers)
        return
    settings = {"auto.create.topics.enable": "false", "log.cleaner.backoff.ms": 1000}
    with kafka_cluster(tmp_path_factory.mktemp("kafka"), settings=settings, users=["shop", "guest"]) as broker:
        yield broker


@pytest.fixture
def secure_kafka(kafka):
    """The shared broker, for a test that uses its TLS port and access lists."""
    if kafka.cluster is None:
        pytest.skip("the broker in TEST_KAFKA_SERVERS has no known users")
    return kafka


@pytest.fixture
def redis_server(tmp_path):
    server = RedisServer(tmp_path)
    server.start()
    yield server
    server.stop()
