"""Damages stored objects, and has a participant check them."""

from protocol.offline.verify import verify_epoch
from tests.support.waiting import until

DAMAGES = {
    "flipped": lambda store, key, data: store.replace(key, data[:9] + bytes([data[9] ^ 1]) + data[10:]),
    "cut short": lambda store, key, data: store.replace(key, data[:-1]),
    "gone": lambda store, key, data: store.delete(key),
}


def damage(store, key, how="flipped"):
    DAMAGES[how](store, key, store.get(key, size_max=1 << 30))


async def scrub(cluster, seconds=61):
    # A round that is under way may have read the object before it was damaged.
    await until(
        lambda: all(participant._running().scrubber._due is not None for participant in cluster.participants.values())
    )
    before = cluster.statistics()["scrub_rounds"]
    await cluster.advance(seconds)
    await cluster.epoch()
    await until(lambda: cluster.statistics()["scrub_rounds"] == before + len(cluster.participants))


async def next_is_whole(cluster):
    return verify_epoch(cluster.store, (await cluster.epoch()).number, None).ok
