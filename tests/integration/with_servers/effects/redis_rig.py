"""Starts Redis servers, and sends commands to them."""

import pytest
import redis

from tests.support.servers.redis_server import RedisServer


def tell(server, *command):
    with redis.Redis(host="127.0.0.1", port=server.port) as client:
        return client.execute_command(*command)


@pytest.fixture
def start(tmp_path_factory):
    servers = []

    def start(*options):
        servers.append(RedisServer(tmp_path_factory.mktemp("redis"), "--repl-diskless-sync", "no", *options))
        servers[-1].start()
        return servers[-1]

    yield start
    for server in servers:
        if server._process is not None:
            server.kill()
