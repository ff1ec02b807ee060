"""The conformance tests of effect ledgers, with the ledger in a real Redis server."""

import secrets

import pytest

from participant.runtime.steps.redis_ledger import RedisEffects
from tests.conformance.test_effect_backends import *  # noqa: F403 - all of its tests, with the `reopen` below
from tests.redis_server import RedisServer


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    server = RedisServer(tmp_path_factory.mktemp("redis"))
    server.start()
    yield server
    server.stop()


@pytest.fixture
async def reopen(server):
    """Gives the backend; again: as another process would see it."""
    made = []
    cluster = f"shop-{secrets.token_hex(4)}"

    async def make():
        made.append(RedisEffects(server.url, cluster=cluster))
        return made[-1]

    yield make
    for backend in made:
        await backend.aclose()
