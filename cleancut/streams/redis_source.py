"""Reads Redis streams, without a consumer group.

``XREAD`` skips trimmed entries silently, and entry ids have gaps anyway. So a cursor also counts the entries up to it,
and each read compares that with the number that the stream has removed.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, Literal

from cleancut.streams.base import Log, LogSource
from cleancut.streams.credentials import passwords_in
from cleancut.streams.libraries import require_library
from cleancut.streams.records import READ_BYTES_MAX, Chunk, Cursor, Record, RecordsGone, Route, Split
from participant.sources import SourceHost
from protocol.errors import ConfigError

_BLOCK_MS: Final = 2_000
_TIMEOUT_SECONDS: Final = 10
_FIRST_COUNT: Final = 16
"""Entries in a stream's first read, before their size is known."""
_ORIGIN: Final = "0-0"
_COMMANDS: Final = "+xinfo +xrange +xread +multi +exec"


class RedisSource(LogSource):
    """Reads streams of Redis 7 or later. Each stream is a split. For the other arguments, see `LogSource`.

    A record's key and value are the entry's fields ``key`` and ``value``. All other fields are its headers.

    Args:
        url: ``redis://[user:password@]host:port/db``, or ``rediss://`` for TLS, with the options of redis-py.
        streams: The streams' keys. They need not exist yet.
    """

    def __init__(
        self,
        name: str,
        url: str,
        *,
        streams: str | Sequence[str],
        route: Route,
        start: Literal["earliest", "latest"] = "earliest",
        batch: bool = False,
        reroute: bool = False,
        in_fork: str = "",
    ) -> None:
        require_library("redis", "redis", "RedisSource")
        self._url = url.strip()
        if not self._url.startswith(("redis://", "rediss://", "unix://")):
            raise ConfigError("url", "must have the form redis://user:password@host:port, or rediss:// for TLS")
        self.streams = [streams] if isinstance(streams, str) else list(streams)
        if not self.streams or not all(type(stream) is str and stream for stream in self.streams):
            raise ConfigError("streams", f"must be a list of stream names, got {streams!r}")
        super().__init__(
            name, route=route, start=start, batch=batch, reroute=reroute, in_fork=in_fork, secrets=passwords_in(url)
        )

    async def connect(self, host: SourceHost) -> Log:
        return _RedisLog(self._url, self.streams)


def _extent(info: Any) -> tuple[int, Cursor]:  # noqa: ANN401 - the reply to XINFO STREAM, or its error
    """Return how many entries a stream has removed, and its end."""
    if isinstance(info, Exception):
        if "no such key" in str(info):
            return 0, Cursor(_ORIGIN, -1)
        raise info
    if "entries-added" not in info:
        raise RuntimeError("this server cannot tell whether entries were trimmed: upgrade to Redis 7 or later")
    added = info["entries-added"]
    return added - info["length"], Cursor(info["last-generated-id"].decode(), added - 1)


def _explained(stream: str, error: Exception) -> str:
    """Describe a server's refusal, with the remedy if the set-up is wrong."""
    from redis.exceptions import AskError, NoPermissionError

    if isinstance(error, AskError):  # MOVED is one, too
        return (
            f"stream {stream} is on node {error.host}:{error.port} of a Redis Cluster, and a source reads one node. "
            "Put that node in the URL, and give the source's streams one hash tag, as in {shop}:orders"
        )
    if isinstance(error, NoPermissionError):
        return f"stream {stream}: {error}. The user needs its key, and {_COMMANDS}; +@read lacks the last two"
    if "unknown command" in str(error):
        return f"this server has no streams. If it is a Sentinel, put the primary's address in the URL: {error}"
    return f"stream {stream}: {error}"


def _split(stream: str, info: Any) -> Split:  # noqa: ANN401 - as for `_extent`
    from redis.exceptions import ResponseError

    try:
        return Split(_extent(info)[1])
    except ResponseError as error:
        return Split(Cursor(_ORIGIN, -1), problem=_explained(stream, error))


def _record(stream: str, offset: int, entry_id: bytes, fields: dict[bytes, bytes]) -> Record:
    key = fields.pop(b"key", None)
    value = fields.pop(b"value", None)
    headers: dict[str, bytes | None] = {name.decode(errors="backslashreplace"): data for name, data in fields.items()}
    milliseconds = int(entry_id.partition(b"-")[0])
    return Record(key, value, stream, entry_id.decode(), offset, headers, milliseconds / 1000)


class _RedisLog:
    def __init__(self, url: str, streams: list[str]) -> None:
        from redis.asyncio import Redis

        # Each stream that waits for entries blocks one connection.
        self._redis: Any = Redis.from_url(
            url, protocol=2, socket_timeout=_TIMEOUT_SECONDS, max_connections=len(streams) + 2
        )
        self._counts = dict.fromkeys(streams, _FIRST_COUNT)
        """How many entries of each stream fit into one read."""

    async def splits(self) -> dict[str, Split]:
        pipeline = self._redis.pipeline(transaction=False)
        for stream in self._counts:
            pipeline.xinfo_stream(stream)
        infos = await pipeline.execute(raise_on_error=False)
        return {stream: _split(stream, info) for stream, info in zip(self._counts, infos, strict=True)}

    async def read(self, split: str, after: Cursor | None, limit: int) -> Chunk:
        from redis.exceptions import ResponseError

        try:
            while True:
                chunk = await self._read_now(split, after, min(limit, self._counts[split]))
                if chunk.end != after:
                    return chunk
                await self._redis.xread({split: chunk.end.position}, count=1, block=_BLOCK_MS)
        except ResponseError as error:
            raise ConnectionError(_explained(split, error)) from None

    async def _read_now(self, stream: str, after: Cursor | None, count: int) -> Chunk:
        position = _ORIGIN if after is None else str(after.position)
        pipeline = self._redis.pipeline(transaction=True)
        pipeline.xinfo_stream(stream)
        pipeline.xrange(stream, max=position, count=1)
        pipeline.xrange(stream, min=f"({position}", count=count)
        info, earlier, entries = await pipeline.execute(raise_on_error=False)
        removed, end = _extent(info)
        first = removed if after is None else after.offset + 1
        if _as_numbers(end.position) < _as_numbers(position) or (removed < first and not earlier):
            reason = f"stream {stream} no longer reaches {position}: it was deleted, or Redis has lost writes"
            raise RecordsGone(reason, reuses_positions=True, resume=end if earlier else None)
        # Trimming removes the oldest entries first. So nothing is missing while one that was read is still there.
        if removed > first and not earlier:
            raise RecordsGone(f"{removed - first} of the entries after {position} were deleted from stream {stream}")
        if entries:
            size = sum(len(data) for _, fields in entries for data in fields.values())
            self._counts[stream] = 1 + len(entries) * READ_BYTES_MAX // (size + 1)
        records = [_record(stream, offset, *entry) for offset, entry in enumerate(entries, first)]
        if len(records) < count:
            return Chunk(records, end)  # this also counts the entries that XDEL has removed in between
        return Chunk(records, Cursor(records[-1].position, records[-1].offset))

    async def close(self) -> None:
        await self._redis.aclose()


def _as_numbers(entry_id: int | str) -> list[int]:
    return [int(part) for part in str(entry_id).split("-")]
