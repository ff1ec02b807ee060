"""Parses the `store` setting: a folder, a bucket, a database, HDFS, or a plugin store."""

from __future__ import annotations

import os
import re
from typing import TYPE_CHECKING, Final

from protocol.errors import ConfigError
from protocol.postgres_url import names_table, without_secrets

if TYPE_CHECKING:
    from importlib.metadata import EntryPoint

BUCKET_EXTRAS: Final = {"s3": "s3", "gs": "gcs", "az": "azure"}
"""Scheme -> the extra that installs its client."""
TABLE_SCHEME: Final = "postgresql"
HDFS_SCHEME: Final = "hdfs"
ENTRY_POINTS: Final = "cleancut.stores"
_SCHEME: Final = re.compile(r"([A-Za-z][A-Za-z0-9+.-]*):")
_BUCKET: Final = re.compile(r"\w+://([A-Za-z0-9][\w.-]*)((?:/[\w=+-][\w.=+-]*)*)/?", re.ASCII)


def shown(url: str) -> str:
    """Return the URL without its password. Only database URLs can have one."""
    return without_secrets(url) if names_table(url) else url


def scheme_of(url: str) -> str:
    """The scheme; ``file`` for a path, and `TABLE_SCHEME` for each spelling of a database.

    Raises:
        ConfigError: The URL may hold a secret. The message does not repeat it.
    """
    if names_table(url):
        return TABLE_SCHEME
    match = _SCHEME.match(url)
    scheme = match[1] if match else "file"
    if scheme not in {"file", "memory"} and set(url) & set("@?#"):
        raise ConfigError(
            "store",
            "its URL must have no user, password or query, because logs show it; "
            "give credentials and the endpoint in the environment or in files (docs/reference/storage.md)",
        )
    return scheme


def folder_of(url: str) -> str | None:
    """The folder; None for any other store.

    Raises:
        ConfigError: The URL is malformed.
    """
    if scheme_of(url) != "file":
        return None
    path = url.removeprefix("file:")
    if url.startswith("file://"):
        host, slash, rest = path[2:].partition("/")
        if host not in {"", "localhost"}:
            raise ConfigError("store", f"{url}: a file URL names no host; write file:/path")
        path = slash + rest
    if not path or "\0" in path:
        raise ConfigError("store", f"{url!a} names no folder")
    return path


def bucket_of(url: str) -> tuple[str, str]:
    """The bucket, and the prefix in it without outer slashes.

    Raises:
        ConfigError: The URL is malformed.
    """
    scheme = scheme_of(url)
    match = _BUCKET.fullmatch(url)
    if match is None:
        raise ConfigError(
            "store",
            f"write {scheme}://bucket/prefix with letters, digits and . _ = + -; "
            "a server's host and port go into the environment (docs/reference/storage.md)",
        )
    return match[1], match[2].lstrip("/")


def has_plugin(url: str) -> bool:
    """Whether a plugin handles this database or HDFS URL. It takes precedence, since it may hold the epochs."""
    if set(url) & set("@?#"):
        return False  # no package is given such a URL
    from importlib.metadata import entry_points

    return url.partition(":")[0] in entry_points(group=ENTRY_POINTS).names


def plugin_of(url: str) -> EntryPoint:
    """The entry point that opens this URL.

    Raises:
        ConfigError: No installed package has one.
    """
    from importlib.metadata import entry_points

    scheme = url.partition(":")[0]
    installed = entry_points(group=ENTRY_POINTS)
    if scheme not in installed.names:
        known = ", ".join(f"{name}://" for name in (*BUCKET_EXTRAS, *sorted({HDFS_SCHEME, *installed.names})))
        raise ConfigError(
            "store", f"{url}: unknown scheme {scheme!r}; use a folder or {known}, or install a package that adds it"
        )
    return installed[scheme]


def check_shared(url: str) -> None:
    """Check that the URL names a store that several processes can share. Opens nothing.

    Raises:
        ConfigError: It does not.
    """
    scheme = scheme_of(url)
    if scheme == "memory":
        raise ConfigError("store", f"{url[:200]!a} is not a folder or a bucket; specify one that all processes reach")
    if scheme in BUCKET_EXTRAS:
        bucket_of(url)
    elif scheme not in {TABLE_SCHEME, HDFS_SCHEME} and folder_of(url) is None:
        plugin_of(url)


def check_kept(url: str) -> None:
    """As `check_shared`, for a URL that is going to be stored."""
    check_shared(url)
    if names_table(url) and "".join(without_secrets(url).split()) != "".join(url.split()):
        raise ConfigError("store", "its URL is stored and shown, so give the password in PGPASSWORD or ~/.pgpass")


def is_same_store(one: str, other: str) -> bool:
    """Whether two URLs are known to name one store."""
    folders = folder_of(one), folder_of(other)
    if folders[0] and folders[1]:
        return os.path.realpath(folders[0]) == os.path.realpath(folders[1])
    return shown(one).rstrip("/") == shown(other).rstrip("/")


def store_beside(database: str, url: str) -> str:
    """Return the store URL for the cluster's row; "" means the database itself. Raises like `check_kept`."""
    if is_same_store(database, url):
        return ""
    check_kept(url)
    return url if (folder := folder_of(url)) is None else os.path.abspath(folder)
