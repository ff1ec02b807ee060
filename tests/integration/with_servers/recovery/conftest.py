"""The shared fixtures that the tests of this folder use."""

from tests.integration.in_process.sleep.sleeping_guests import inn
from tests.integration.with_servers.effects.redis_rig import start
from tests.integration.with_servers.recovery.shared_folder_rig import ann, repository

__all__ = ["ann", "inn", "repository", "start"]
