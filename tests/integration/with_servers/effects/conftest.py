"""The shared fixtures that the tests of this folder use."""

from tests.integration.with_servers.effects.redis_rig import start
from tests.support.servers.redis_server import redis

__all__ = ["redis", "start"]
