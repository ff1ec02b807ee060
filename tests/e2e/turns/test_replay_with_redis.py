"""P11 with the effect ledger in Redis, through a kill."""

from tests.property.replay_rig import killed_and_started_again
from tests.support.servers.redis_server import RedisServer


async def test_generated_handlers_replay_deterministically_after_a_kill(tmp_path):
    server = RedisServer(tmp_path)
    server.start()
    try:
        await killed_and_started_again(tmp_path, "epoch", range(500, 520), server.url)
    finally:
        server.stop()
