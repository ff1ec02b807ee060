"""Normalizes and checks single settings of a participant. Programs often pass strings straight from the environment.

A reader takes the setting's name and value. It returns the value to keep, or raises `ConfigError`.
"""

import os
from collections.abc import Callable
from typing import TypeAlias

from protocol.errors import ConfigError
from protocol.limits import OWN_CHECKPOINT_BYTES
from protocol.postgres_url import names_postgres
from protocol.settings import (
    address_text,
    bare,
    read_address,
    read_api_address,
    read_duration_ms,
    read_integer,
    read_location,
    read_path,
    read_pem_path,
    read_size,
)

Reader: TypeAlias = Callable[[str, object], object]

TRANSPORTS = ("websocket", "memory", "mqtt://host:port", "mqtts://host:port")


def _if_text(read: Reader) -> Reader:
    """Apply `read` to text and paths only, so that a setting may be empty or an object, such as a store."""

    def read_text(name: str, value: object) -> object:
        if value and isinstance(value, str | os.PathLike):
            return read(name, value)
        return value

    return read_text


def _positive(read: Callable[[str, object], int]) -> Reader:
    def read_positive(name: str, value: object) -> int:
        number = read(name, value)
        if number < 1:
            raise ConfigError(name, f"{number} is not positive")
        return number

    return read_positive


text = _if_text(lambda _name, value: bare(str(value)))
path = _if_text(lambda name, value: str(read_path(name, value)))
pem_path = _if_text(lambda name, value: str(read_pem_path(name, value)))
address = _if_text(lambda name, value: address_text(*read_address(name, value)))
location = _if_text(read_location)
count = _positive(read_integer)
size = _positive(read_size)


def names(name: str, value: object) -> object:
    """Refuse a string, which would count as a list of its letters."""
    if isinstance(value, str):
        raise ConfigError(name, f"expected a list, got the string {value!a}; use [{value!a}]")
    return value


def kinds(name: str, value: object) -> object:
    """Read the names of agent kinds."""
    if not isinstance(value, list | tuple | set) or not all(isinstance(kind, str) for kind in value):
        raise ConfigError(name, f"expected a list of names, such as ['wallet'], got {value!a}")
    return value


def ledgers(name: str, value: object) -> object:
    """Read the names of effect ledgers."""
    if not isinstance(value, tuple | list):
        raise ConfigError(name, f"{value!a} is not a tuple of names")
    return value


def api_addresses(name: str, value: object) -> object:
    """Read the addresses of coordinators."""
    if not isinstance(value, list | tuple):
        return names(name, value)
    addresses = [read_api_address(name, item) for item in value]
    return type(value)(("https://" if tls else "") + address_text(host, port) for host, port, tls in addresses)


def transport(name: str, value: object) -> str:
    """Read one of `TRANSPORTS`."""
    given = bare(str(value))
    given = read_location(name, value) if "://" in given else given.lower()
    if given not in {"websocket", "memory"} and not given.startswith(("mqtt://", "mqtts://")):
        raise ConfigError(name, f"{_without_password(given)!a} is not one of {', '.join(TRANSPORTS)}")
    return given


@_if_text
def redis_url(name: str, value: object) -> str:
    """Read the URL of a Redis server, which may be blank."""
    url = bare(str(value))
    if "://" in url:
        url = read_location(name, value)
    if url and not url.startswith(("redis://", "rediss://")):
        raise ConfigError(name, f"{_without_password(url)!a} is not a redis://host:port URL")
    return url


def postgres_url(name: str, value: object) -> object:
    """Read the URL of a PostgreSQL database, which may be blank."""
    url = text(name, value) or ""
    if url and not names_postgres(str(url)):
        # Do not quote the value, which may contain a password.
        raise ConfigError(name, "must have the form postgresql://user:password@host:port/database")
    return url


def durability(name: str, value: object) -> str:
    """Read a durability mode."""
    mode = bare(str(value)).lower()
    if mode not in {"epoch", "turn"}:
        raise ConfigError(name, f"{mode!a} is not one of epoch, turn")
    return mode


def idle_seconds(name: str, value: object) -> float | None:
    """Read a duration, or a word for "never"."""
    if bare(str(value)).lower() in {"none", "never", "off", "inf"}:
        return None
    if milliseconds := read_duration_ms(name, value, unit="s"):
        return milliseconds / 1000
    raise ConfigError(name, "is 0: specify a time such as '1s', or None for agents that stay in memory")


def retention_seconds(name: str, value: object) -> float | None:
    """Read how long idempotency keys are kept. None selects the default."""
    if value is None or value == "":
        return None
    milliseconds = read_duration_ms(name, value, unit="s")
    if milliseconds < 1000:
        raise ConfigError(name, "must be at least 1s: specify the longest time for which senders retry, such as '3d'")
    return milliseconds / 1000


def checkpoint_bytes(name: str, value: object) -> int:
    """Read a size, or a word for "on" or "off"."""
    word = bare(str(value)).lower()
    if word in {"none", "never", "off", "false", "no"}:
        return 0
    return OWN_CHECKPOINT_BYTES if word in {"true", "on", "yes", "1"} else read_size(name, value)


def _without_password(url: str) -> str:
    scheme, separator, rest = url.partition("://")
    return f"{scheme}{separator}{rest.rpartition('@')[2]}"
