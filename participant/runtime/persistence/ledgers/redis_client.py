"""The effect ledger's Redis connection: URL parsing, durability checks, error mapping and waiting for replicas."""

from __future__ import annotations

import hashlib
import logging
import os
from collections.abc import Awaitable, Sequence
from functools import cache
from typing import Any, Final
from urllib.parse import parse_qsl, urlencode, urlsplit, urlunsplit

from protocol.advice import install_command
from protocol.errors import ConfigError, StoreError, Unreachable, printable
from protocol.system.descriptors import keep_from_children

log = logging.getLogger("cleancut.participant.steps")

_TIMEOUT_SECONDS: Final = 5.0
WAIT_MS: Final = 3_000
"""How long one attempt waits for replicas. Must be less than the socket timeout."""
_TRANSIENT_ERRORS: Final = ("MISCONF", "BUSY", "NOREPLICAS", "UNBLOCKED")
"""Errors that mean that Redis cannot write at the moment, and for which the client has no class."""
_DURABLE: Final = {"appendonly": "yes", "appendfsync": "always", "no-appendfsync-on-rewrite": "no"}
_WRONG_SETTINGS: Final = {
    "CERTIFICATE_VERIFY_FAILED": "specify the server's CA certificate in the URL, with ?ssl_ca_certs=FILE",
    "ALERT_CERTIFICATE_REQUIRED": "name this client's certificate in the URL, with ?ssl_certfile=FILE&ssl_keyfile=FILE",
    "ALERT_UNKNOWN_CA": "the server does not trust the certificate in ssl_certfile",
    "DB index is out of range": "check the number at the end of the URL's path",
}
"""Maps text in a non-transient error to its remedy."""
_RELAX: Final = "or add ?fsync=relaxed and accept losing step claims in a power failure"


class _WrongSetting(Unreachable):
    """The URL does not match the server's setup. Fatal at startup; later, steps wait for the server to be fixed."""


@cache
def _kept_from_children(base: Any) -> Any:  # noqa: ANN401 - redis is imported late
    """A class of connections whose sockets forked children do not get. The client's own hook causes a warning."""

    class Connection(base):  # type: ignore[misc]
        async def _connect(self) -> None:
            await super()._connect()
            keep_from_children(self._writer.get_extra_info("socket").fileno())

    return Connection


@cache
def _warn_once(server: str, text: str) -> None:
    log.warning("%s %s", server, text)


class RedisClient:
    """Runs one script on one server.

    Args:
        url: See `RedisEffects`.
        script: It returns a list that begins with the number of connected replicas.

    Raises:
        ConfigError: The client library is not installed, or the URL is wrong.
    """

    def __init__(self, url: str, script: str) -> None:
        try:
            from redis.asyncio import Redis
        except ImportError:
            raise ConfigError("effects", f"redis is not installed: {install_command('redis')}") from None
        parts = urlsplit(url)
        options = dict(parse_qsl(parts.query))
        self._relaxed = options.pop("fsync", "") == "relaxed"
        replicas = options.pop("replicas", None)
        if replicas is not None and not replicas.isdecimal():
            raise ConfigError("effects", f"replicas={replicas!a} is not a number; write for example ?replicas=1")
        self.replicas = None if replicas is None else int(replicas)
        """Number of replicas that must confirm each write, or None for all connected replicas."""
        self.shown = f"{parts.scheme}://{parts.hostname}:{parts.port or 6379}{parts.path}"
        """The URL without its password, for messages."""
        for name in ("ssl_ca_certs", "ssl_certfile", "ssl_keyfile"):
            if name in options and not os.access(options[name], os.R_OK):
                raise ConfigError("effects", f"{self.shown}: {name}={options[name]!a} cannot be read")
        try:
            self.redis = Redis.from_url(
                urlunsplit((parts.scheme, parts.netloc, parts.path, urlencode(options), "")),
                socket_timeout=_TIMEOUT_SECONDS,
                socket_connect_timeout=_TIMEOUT_SECONDS,
                decode_responses=False,
            )
            pool: Any = self.redis.connection_pool
            pool.connection_class = _kept_from_children(pool.connection_class)
            pool.make_connection()  # finds unknown options
        except (ValueError, TypeError) as error:
            raise ConfigError("effects", f"{self.shown}: {error}") from None
        self._script = script
        self._digest = hashlib.sha1(script.encode(), usedforsecurity=False).hexdigest()
        self._checked = False

    async def check(self) -> None:
        """Refuse a server that may lose writes.

        Raises:
            ConfigError: It has such a setting, does not tell whether it syncs, or is part of a Redis Cluster.
            Unreachable: It does not answer.
        """
        info = await self._query_optional(self.redis.info())
        if info.get("cluster_enabled"):
            raise self._no_cluster()
        settings: dict[str, str] = {}
        for name in (*_DURABLE, "maxmemory-policy"):
            settings |= await self._query_optional(self.redis.config_get(name))
        # Hosted servers refuse CONFIG, and tell the policy in INFO.
        policy = settings.get("maxmemory-policy") or info.get("maxmemory_policy", "noeviction")
        if policy != "noeviction" and not policy.startswith("volatile-"):
            raise ConfigError(
                "effects",
                f"{self.shown} has maxmemory-policy {policy}, so it deletes results when its memory is full, and steps "
                "are done again; set maxmemory-policy noeviction there, or a volatile-* policy",
            )
        if not self._relaxed:
            self._check_durable(settings)
        if not info:
            _warn_once(self.shown, "refuses INFO, so eviction, replicas and failovers may go unnoticed; allow +info")
        elif info.get("connected_slaves") and self.replicas is None:
            _warn_once(self.shown, "has replicas; say how many with ?replicas=N, or a failover may put steps in doubt")
        self._checked = True

    def _check_durable(self, settings: dict[str, str]) -> None:
        if "appendfsync" not in settings:
            raise ConfigError(
                "effects", f"{self.shown} does not say whether it syncs what it writes; allow CONFIG GET, {_RELAX}"
            )
        if wrong := [name for name, value in _DURABLE.items() if settings.get(name, value) != value]:
            has, needs = (" and ".join(f"{name} {source[name]}" for name in wrong) for source in (settings, _DURABLE))
            raise ConfigError("effects", f"{self.shown} has {has}; set {needs} there, {_RELAX}")

    async def _query_optional(self, request: Awaitable[Any]) -> dict[str, Any]:
        """The answer to INFO or CONFIG GET; empty if the server refuses the command."""
        try:
            return dict(await self.call(request))
        except StoreError:
            return {}

    def _no_cluster(self) -> ConfigError:
        return ConfigError(
            "effects",
            f"{self.shown} is a node of a Redis Cluster, which is not supported; use a server with cluster-enabled no",
        )

    async def run(self, keys: Sequence[str], arguments: Sequence[object]) -> list[Any]:
        """Run the script, and wait until the replicas have its writes. Returns the rest of its list."""
        return list(await self.call(self._run(len(keys), *keys, *arguments)))

    async def _run(self, *arguments: object) -> list[Any]:
        from redis.exceptions import NoScriptError

        if self._checked:
            try:
                return await self._replicated("EVALSHA", self._digest, *arguments)
            except NoScriptError:
                self._checked = False  # it may be another server now, with other settings
        await self.check()
        return await self._replicated("EVAL", self._script, *arguments)

    async def _replicated(self, *write: object) -> list[Any]:
        from redis.exceptions import ReadOnlyError

        pool: Any = self.redis.connection_pool
        # WAIT covers only the writes of its own connection.
        connection = await pool.get_connection()

        async def ask(*command: object) -> Any:  # noqa: ANN401 - as the client's
            await connection.send_command(*command)
            return await connection.read_response()

        try:
            connected, *answer = await ask(*write)
            wanted = 0 if self.replicas == 0 else max(connected, self.replicas or 0)
            if wanted and (have := await ask("WAIT", wanted, WAIT_MS)) < wanted:
                raise Unreachable(
                    f"{self.shown}: {have} of {wanted} replicas confirm writes; "
                    "bring the others back, or lower ?replicas="
                )
        except ReadOnlyError:
            await connection.disconnect()  # after a failover the name leads to another server
            raise
        finally:
            await pool.release(connection)
        return list(answer)

    async def call(self, operation: Any) -> Any:  # noqa: ANN401 - as the client's
        """Await a request, and turn its errors into those of an `EffectBackend`."""
        from redis import exceptions as errors

        try:
            return await operation
        except Unreachable:
            raise
        except (errors.RedisError, OSError) as error:
            text = str(error)
            hint = next((hint for words, hint in _WRONG_SETTINGS.items() if words in text), "")
            if hint or isinstance(error, errors.AuthenticationError):
                hint = hint or "check the user and the password in the URL"
                raise _WrongSetting(f"{self.shown} cannot be used: {printable(text).rstrip('.')}; {hint}") from error
            if isinstance(error, errors.ConnectionError | errors.TimeoutError | OSError):
                raise Unreachable(f"{self.shown} does not answer: {printable(text)}") from error
            transient = errors.ReadOnlyError, errors.OutOfMemoryError, errors.MasterDownError
            if isinstance(error, transient) or text.startswith(_TRANSIENT_ERRORS):
                raise Unreachable(f"{self.shown} cannot write at the moment: {printable(text)}") from error
            if isinstance(error, errors.AskError | errors.ClusterDownError):
                raise self._no_cluster() from None
            raise StoreError("put", self.shown, printable(text), definite=False) from error


async def check_at_start(url: str) -> None:
    """Refuse a misconfigured server before accepting work. An unreachable one is checked on first use instead."""
    client = RedisClient(url, "")
    try:
        await client.check()
    except _WrongSetting as error:
        raise ConfigError("effects", str(error)) from None
    except Unreachable as error:
        log.warning("steps wait for the effect ledger: %s", error)
    finally:
        await client.redis.aclose()
