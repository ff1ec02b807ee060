import pytest

from tests.brokers import kafka_broker
from tests.redis_server import RedisServer
from tests.stream_shop import PAID


@pytest.fixture(autouse=True)
def _empty_bank():
    PAID.clear()


@pytest.fixture
def kafka(tmp_path):
    with kafka_broker(tmp_path / "kafka") as broker:
        yield broker


@pytest.fixture
def redis_server(tmp_path):
    server = RedisServer(tmp_path)
    server.start()
    yield server
    server.stop()
