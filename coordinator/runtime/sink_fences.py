"""Fences output sinks before a rollback, so that they reject writes from older incarnations (cluster generations).

In the coordinators' settings, each under a name of its own::

    [fences]
    receipts = "file:/var/lib/shop/receipts.jsonl"     # a `FileSink` named receipts
    sales = "sqlite:/var/lib/shop/shop.db#shop-sales"  # a `SqlSink` named shop-sales in an SQLite database
    bank = "https://bank.example/fence"                # takes ``PUT {"incarnation": k}``, as an `HttpSink`'s fence_url

A coordinator must reach these places. So the first two forms are for one machine, or a shared disk with locks. A sink
in another database needs a small service for its fence. Without one, the first output of the new incarnation raises the
fence.

Everything here blocks; the driver calls it in a thread.
"""

from __future__ import annotations

import json
import os
import sqlite3
import urllib.error
import urllib.request
from contextlib import closing
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

from protocol.errors import ConfigError, Unreachable
from protocol.ids import check_name
from protocol.outputs.sql_fence import FenceTable

if TYPE_CHECKING:
    from collections.abc import Callable

    from coordinator.leader.fences import Fence

SECONDS: Final = 5.0
"""For one attempt. It is repeated until the fence stands, and the restore waits for it."""
_INDEX_SUFFIX: Final = ".cleancut"


class SqliteFence:
    """The fence table beside a sink in an SQLite database."""

    def __init__(self, path: str, sink: str, identity: Callable[[], str]) -> None:
        self._path = path
        self._sink = sink
        self._identity = identity
        self._table = FenceTable()

    def raise_to(self, incarnation: int, epoch: int) -> None:
        folder = os.path.dirname(self._path) or "."
        try:
            if not os.path.isdir(folder):
                raise Unreachable(f"fence of sink {self._sink}: there is no folder {folder}")
            with closing(sqlite3.connect(self._path, timeout=SECONDS)) as connection:
                # The journal mode is the owner's choice. EXTRA also syncs the deletion of a rollback journal.
                connection.execute("PRAGMA synchronous = EXTRA")
                connection.execute("PRAGMA fullfsync = ON")
                # The sink may never have been opened. The fence makes the table then.
                cursor = connection.cursor()
                self._table.create(cursor)
                connection.commit()
                self._table.raise_fence(cursor, self._sink, incarnation, self._identity())
                connection.commit()
        except sqlite3.Error as error:
            hint = "; does a stopped process hold its lock?" if "locked" in str(error) else ""
            raise Unreachable(f"fence of sink {self._sink} at {self._path}: {error}{hint}") from error


class HttpFence:
    """A service that takes ``PUT {"incarnation": k, "epoch": e}``."""

    def __init__(self, name: str, url: str, identity: Callable[[], str]) -> None:
        self._identity = identity
        self._name = name
        """The URL for error messages, without its password."""
        self._url = url

    def raise_to(self, incarnation: int, epoch: int) -> None:
        body = json.dumps({"incarnation": incarnation, "epoch": epoch, "cluster": self._identity()}).encode()
        request = urllib.request.Request(  # noqa: S310 - the scheme was checked
            self._url, data=body, method="PUT", headers={"Content-Type": "application/json"}
        )
        try:
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), _NoRedirect())
            with opener.open(request, timeout=SECONDS) as answer:
                answer.read(64)
        except (OSError, ValueError) as error:
            if isinstance(error, urllib.error.HTTPError):
                error.close()  # it is also the open response
            raise Unreachable(f"fence {self._name}: {error}") from error


class _NoRedirect(urllib.request.HTTPRedirectHandler):
    """Refuses redirects: the answer of another place is no acknowledgement."""

    def redirect_request(self, *_: object) -> None:
        """Follow no redirect."""


def open_fence(name: str, place: str, *, identity: Callable[[], str] = str) -> Fence:
    """A fence by its setting.

    Args:
        name: Of the fence, and of the sink if `place` does not name one.
        place: One of the three forms.
        identity: Gives the cluster's identity. Other clusters that write to the place have fences of their own.

    Raises:
        ConfigError: Not one of the three forms.
    """
    parts = urlsplit(place)
    if parts.scheme in {"http", "https"} and parts.hostname:
        return HttpFence(name, place, identity)
    if parts.scheme not in {"file", "sqlite"} or parts.netloc or not parts.path.startswith("/"):
        raise ConfigError(f"fences.{name}", f"{place!a} is not file:/path#sink, sqlite:/path#sink or https://host/path")
    path = parts.path + (_INDEX_SUFFIX if parts.scheme == "file" else "")
    return SqliteFence(path, check_name("sink", parts.fragment or name), identity)
