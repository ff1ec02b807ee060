"""The shared fixtures that the tests of this folder use."""

from tests.integration.with_servers.security.erasure_rig import site
from tests.support.servers.redis_server import redis
from tests.unit.coordinator.cli.conftest import cli

__all__ = ["cli", "redis", "site"]
