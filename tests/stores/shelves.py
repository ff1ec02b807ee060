"""Stores with real epochs, and ways to damage them. In epoch N, shelf/a has the books 1 to N."""

import asyncio
import random
from dataclasses import dataclass

from participant import Agent, Context, handler, keyed
from participant.testing import Cluster
from participant.testing.cluster import SECRET
from protocol.epochs.walk import walk_epoch
from protocol.offline.verify import newest_epoch
from protocol.storage import open_store

CLUSTER = "test"
KEEP_TWO = ("--keep-last", "2", "--keep-hourly", "0", "--keep-daily", "0", "--keep-within", "0")
BOOK_BYTES = 20_000


@dataclass
class Book:
    number: int
    edition: int = 0


class Shelf(Agent, kind="shelf"):
    books = keyed(int, bytes)

    @handler
    def on_book(self, ctx: Context, book: Book) -> None:
        self.books[book.number] = random.Random(str(book)).randbytes(BOOK_BYTES)


def shelves(store):
    return Cluster([Shelf("a")], [Shelf("b")], store=store)


async def add_epochs(cluster, numbers):
    for number in numbers:
        await cluster.send("shelf/a", Book(number))
        await cluster.idle()
        await cluster.epoch()


def fill(url, *, epochs=3, other=100):
    store = open_store(str(url), CLUSTER)

    async def work():
        async with shelves(store) as cluster:
            await cluster.send("shelf/b", Book(other))
            await add_epochs(cluster, range(1, epochs + 1))

    asyncio.run(work())
    return store


def write_secret(path):
    path.touch(0o600)
    path.write_text(SECRET.hex())
    return path


def contents(store):
    return {key: store.get(key, size_max=1 << 30) for key in store.list("")}


def new_in(store, epoch, prefix):
    """The largest object of a kind that an epoch names, and the one before does not."""
    before = {stored_object.key for stored_object in walk_epoch(store, epoch - 1)}
    return max(
        (
            stored_object.key
            for stored_object in walk_epoch(store, epoch)
            if stored_object.key.startswith(prefix) and stored_object.key not in before
        ),
        key=store.size,
    )


HARMS = ("flipped", "truncated", "emptied", "old", "foreign", "swapped", "removed")


def damage(store, prefix, harm, foreign):
    """Harm an object of the newest epoch; its key. "swapped" harms the epoch before as well."""
    last = newest_epoch(store)
    key = new_in(store, last, prefix)
    older = new_in(store, last - 1, prefix)
    objects = contents(store)
    data = objects[key]
    middle = len(objects[key]) // 2
    if harm == "removed":
        store.delete(key)
        return key
    if harm == "swapped":
        store.replace(older, data)
    wrong = {
        "flipped": data[:middle] + bytes([data[middle] ^ 1]) + data[middle + 1 :],
        "truncated": data[:middle],
        "emptied": b"",
        "foreign": contents(foreign)[new_in(foreign, 4, prefix)],
    }
    store.replace(key, wrong.get(harm, objects[older]))
    return key
