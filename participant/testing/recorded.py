"""Read-only lookup of a recorded cluster's steps in its effect ledger: a folder, PostgreSQL or Redis.

A ledger may hold millions of steps, and a simulation meets few of them. So each is read when it is asked for.

An entry is *loose* if its turn has not committed, or if it was reassigned to another position.
"""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import Awaitable, Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing
from itertools import chain, islice
from pathlib import Path
from typing import Final, NamedTuple, TypeVar

from participant.effects.entries import Entry
from participant.runtime.offline.folder_reader import read_effects, whole_effects
from participant.runtime.persistence.ledgers.redis_ledger import RedisEffects
from protocol.advice import install_command
from protocol.errors import ConfigError, StoreError
from protocol.ids import ClusterIdentity
from protocol.postgres_url import names_postgres

T = TypeVar("T")
_LAST: Final = 2**63 - 1
_SAMPLE_MAX: Final = 10_000


class Ledger(NamedTuple):
    """An effect ledger that is only read. Its functions block."""

    get: Callable[[str], Entry | None]
    """A step's token -> its entry."""
    after: Callable[[int], Iterable[Entry]]
    """An epoch -> the entries that turns resuming from it may reach."""
    sample: Callable[[], Iterable[Entry]]
    """A bounded number of entries, the newest if possible."""


def in_folder(participant: Path) -> Ledger:
    """The ledger in a participant's folder."""
    ledger = read_effects(participant)

    def look_up(token: str) -> Entry | None:
        with whole_effects(participant, ledger) as view:
            return view.get(token)

    def after(epoch: int) -> Iterable[Entry]:
        with whole_effects(participant, ledger) as view:
            older = chain(view.archive.loose(), view.archive.closed(epoch, _LAST)) if view.archive else ()
            return [*older, *(entry for entry in view.recent.values() if entry.loose or entry.closed_after >= epoch)]

    def sample() -> Iterable[Entry]:
        with whole_effects(participant, ledger) as view:
            older = view.archive.newest(_LAST, "") if view.archive else ()
            return list(islice(chain(view.recent.values(), older), _SAMPLE_MAX))

    return Ledger(look_up, after, sample)


def at_server(url: str, cluster: str, identity: str) -> Ledger:
    """The ledger of a cluster at the URL that its participants have as ``log`` or as ``effects``.

    Raises:
        ConfigError: The URL is wrong, or the server has no ledger of this cluster.
        StoreError: The database cannot be read.
        Unreachable: Redis does not answer.
    """
    if names_postgres(url):
        return _in_postgres(url, cluster, identity)
    if url.startswith(("redis://", "rediss://")):
        return _in_redis(url, cluster, identity)
    raise ConfigError("effects", "specify the participants' log=postgresql://... or effects=redis://...")


def _in_postgres(url: str, cluster: str, identity: str) -> Ledger:
    from participant.runtime.persistence.postgres.database import Database
    from participant.runtime.persistence.postgres.step_rows import StepRows

    try:
        database = Database(url, cluster, reads_only=True)
    except ImportError as error:
        raise ConfigError("effects", f"needs psycopg ({error}): {install_command('postgres')}") from None
    rows = StepRows(database, identity)
    close = weakref.finalize(rows, database.close)
    try:
        if not rows.was_opened():
            raise _no_ledger(database.where, cluster)
        database.refuse_others()
    except ConfigError, StoreError:
        close()
        raise
    return Ledger(
        rows.get,
        lambda epoch: chain(rows.loose(), rows.closed(epoch, _LAST)),
        lambda: islice(rows.newest(_LAST, ""), _SAMPLE_MAX),
    )


def _in_redis(url: str, cluster: str, identity: str) -> Ledger:
    def made() -> RedisEffects:
        return RedisEffects(url, cluster=cluster, identity=lambda: ClusterIdentity(identity))

    def ask(question: Callable[[RedisEffects], Awaitable[T]]) -> T:
        async def asked() -> T:
            async with aclosing(made()) as ledger:
                return await question(ledger)

        # The caller's event loop may be a simulated one, which has no sockets.
        with ThreadPoolExecutor(1) as thread:
            return thread.submit(asyncio.run, asked()).result()

    if identity not in ask(RedisEffects.identities):
        raise _no_ledger(made().shown, cluster)
    return Ledger(
        lambda token: ask(lambda ledger: ledger.entry(token)),
        lambda epoch: ask(lambda ledger: ledger.perhaps_undone(None, closed_from=epoch)),
        lambda: ask(lambda ledger: ledger.perhaps_undone(None))[:_SAMPLE_MAX],  # it has no index by time
    )


def _no_ledger(server: str, cluster: str) -> ConfigError:
    return ConfigError(
        "effects",
        f"{server} has no effect ledger of this cluster {cluster}: specify the URL that its participants have",
    )
