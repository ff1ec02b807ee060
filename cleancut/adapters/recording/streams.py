"""Checks the streams that a model's client reads, so that a part of an answer never passes for all of it.

A gateway that loses its upstream may end the HTTP body normally. Clients then return what they have received, and
some frameworks add a finish reason of their own. Only the response's bytes show what happened. They also
have token counts that frameworks drop.
"""

# ruff: noqa: ANN401 - httpx and httpx2 have the same interface, and either may be missing

from __future__ import annotations

import functools
import importlib
import sys
import zlib
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing, closing, contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from importlib.util import find_spec
from typing import Any, Final

from cleancut.adapters.patches import replace
from cleancut.adapters.recording import answers
from cleancut.adapters.turns import setting
from participant import report_usage

_TRUNCATED: Final = (
    "The model's stream ended before the answer was complete. If this server never marks the end of its streams, "
    "pass stream=False to the adapter."
)
_GZIP_OR_ZLIB: Final = zlib.MAX_WBITS | 32


class ResponseError(Exception):
    """A model's stream reported a failure, which its client ignored."""


@dataclass
class _Response:
    content_type: str
    must_be_complete: bool = False
    coding: str = ""
    body: bytearray = field(default_factory=bytearray)


_RESPONSES: Final[ContextVar[list[_Response] | None]] = ContextVar("model responses", default=None)


@contextmanager
def complete_streams(*, raise_ignored_errors: bool) -> Iterator[None]:
    """In this block, HTTP clients report a truncated model stream as they report a broken connection.

    Args:
        raise_ignored_errors: Raise `ResponseError` if the block succeeds although its last response was a stream that
            reported a failure.
    """
    _install()
    # A client that uses one of these has imported it by now.
    if "aiohttp" in sys.modules:
        _patch_aiohttp()
    if "urllib3" in sys.modules:
        _patch_urllib3()
    responses: list[_Response] = []
    with setting(_RESPONSES, responses):
        yield
    if raise_ignored_errors and responses and responses[-1].must_be_complete:
        error = answers.reported_error(responses[-1].content_type, bytes(responses[-1].body))
        if error is not None:
            raise ResponseError(f"The model's stream reported a failure: {error}")


@dataclass
class Meter:
    """Collects the HTTP responses to one model request."""

    responses: list[_Response] = field(default_factory=list)

    def finish_reasons(self) -> list[str]:
        """Those of the last response. The OpenAI Agents SDK drops them."""
        if not self.responses:
            return []
        return answers.finish_reasons(self.responses[-1].content_type, bytes(self.responses[-1].body))

    def report(self, *, input_tokens: int, output_tokens: int, model: str, cached_tokens: int = 0) -> None:
        """Report the framework's token counts, or those of the responses if they are higher.

        Anthropic lists compaction only in ``usage.iterations``, which not every framework adds to its totals.
        """
        # A body that was read twice, as by a wrapping transport, must count once.
        bodies = {(response.content_type, bytes(response.body)) for response in self.responses}
        readings = [answers.read(content_type, body) for content_type, body in bodies if b'"iterations"' in body]
        report_usage(
            input_tokens=max(input_tokens, sum(reading.input_tokens for reading in readings)),
            output_tokens=max(output_tokens, sum(reading.output_tokens for reading in readings)),
            cached_tokens=cached_tokens,
            model=model,
        )


_METER: Final[ContextVar[Meter | None]] = ContextVar("model usage meter", default=None)


@contextmanager
def metered() -> Iterator[Meter]:
    """Collect the responses that httpx and httpx2 read in this block."""
    _install()
    meter = Meter()
    with setting(_METER, meter):
        yield meter


def _watch(response: Any) -> _Response | None:
    """Register a response that is about to be read. Returns None if its body is not needed."""
    responses = _RESPONSES.get()
    meter = _METER.get()
    if responses is None and meter is None:
        return None
    watched = _Response(response.headers.get("content-type", ""))
    if responses is not None:
        responses.append(watched)
    if response.status_code != 200:
        return None
    is_stream = bool(answers.STREAMS.search(watched.content_type))
    watched.must_be_complete = is_stream and responses is not None
    if meter is not None and (is_stream or "json" in watched.content_type):
        meter.responses.append(watched)
        return watched
    return watched if watched.must_be_complete else None


@functools.cache
def _install() -> None:
    for name in ("httpx", "httpx2"):
        if find_spec(name) is not None:
            _patch(importlib.import_module(name))


def _patch(httpx: Any) -> None:
    def check_end(watched: _Response) -> None:
        if watched.must_be_complete and answers.is_truncated(watched.content_type, bytes(watched.body)):
            raise httpx.RemoteProtocolError(_TRUNCATED)

    def checked(chunks: Any, watched: _Response) -> Iterator[bytes]:
        with closing(chunks):
            for chunk in chunks:
                watched.body += chunk
                yield chunk
        check_end(watched)

    async def checked_async(chunks: Any, watched: _Response) -> AsyncIterator[bytes]:
        async with aclosing(chunks):
            async for chunk in chunks:
                watched.body += chunk
                yield chunk
        check_end(watched)

    def wrap(original: Any, check: Any) -> Any:
        def read(response: Any, *arguments: Any, **keywords: Any) -> Any:
            chunks = original(response, *arguments, **keywords)
            watched = _watch(response)
            return chunks if watched is None else check(chunks, watched)

        return read

    # Reading a response as text or as lines also goes through these two methods.
    replace(httpx.Response, "iter_bytes", functools.partial(wrap, check=checked))
    replace(httpx.Response, "aiter_bytes", functools.partial(wrap, check=checked_async))


def _unchecked_stream(response: Any) -> _Response | None:
    """Return a buffer for a response of aiohttp or urllib3, if it is a model's stream."""
    if _RESPONSES.get() is None or response.status != 200:
        return None
    content_type = response.headers.get("content-type", "")
    coding = response.headers.get("content-encoding", "").lower()
    return _Response(content_type, coding=coding) if answers.STREAMS.search(content_type) else None


def _is_truncated(watched: _Response) -> bool:
    body = bytes(watched.body)
    if watched.coding:  # a client may decompress the body itself, and then gets it as it was sent
        is_readable = functools.partial(answers.is_readable, watched.content_type)
        with suppress(Exception):  # each library has its own error for a body that is decompressed already
            plain = _decompressed(watched.coding, body)
            if is_readable(plain) or not is_readable(body):  # Brotli has no header, so plain text may pass for it
                body = plain
        if body and not is_readable(body):
            return False
    return answers.is_truncated(watched.content_type, body)


def _decompressed(coding: str, body: bytes) -> bytes:
    """Decompress as much as has arrived. A client that accepts Brotli has one of its two libraries."""
    if coding == "br":
        brotli = importlib.import_module("brotli" if find_spec("brotli") else "brotlicffi")
        return bytes(brotli.Decompressor().process(body))
    parts = []
    while body:  # a server may give each event a frame of its own
        frame: Any = zlib.decompressobj(_GZIP_OR_ZLIB)
        if coding == "zstd":
            frame = importlib.import_module("compression.zstd").ZstdDecompressor()
        parts.append(frame.decompress(body))
        body = frame.unused_data
    return b"".join(parts)


class _CheckedContent:
    """Stands in for the ``content`` of an aiohttp response. Clients read a stream by iterating or by lines."""

    def __init__(self, content: Any, watched: _Response, error: type[Exception]) -> None:
        self._content = content
        self._watched = watched
        self._error = error

    def __getattr__(self, name: str) -> Any:
        return getattr(self._content, name)

    def _check_end(self) -> None:
        if _is_truncated(self._watched):
            raise self._error(_TRUNCATED)

    async def _checked(self, chunks: Any) -> AsyncIterator[bytes]:
        async for chunk in chunks:
            self._watched.body += chunk
            yield chunk
        self._check_end()

    def __aiter__(self) -> AsyncIterator[bytes]:
        return self._checked(self._content)

    def iter_any(self) -> AsyncIterator[bytes]:
        return self._checked(self._content.iter_any())

    def iter_chunked(self, n: int) -> AsyncIterator[bytes]:
        return self._checked(self._content.iter_chunked(n))

    async def readline(self, **options: Any) -> bytes:
        line: bytes = await self._content.readline(**options)
        self._watched.body += line
        if not line:
            self._check_end()
        return line


@functools.cache
def _patch_aiohttp() -> None:
    aiohttp = importlib.import_module("aiohttp")

    async def start(original: Any, response: Any, *arguments: Any, **keywords: Any) -> Any:
        started = await original(response, *arguments, **keywords)
        watched = _unchecked_stream(response)
        if watched is not None:
            response.content = _CheckedContent(response.content, watched, aiohttp.ClientPayloadError)
        return started

    replace(aiohttp.ClientResponse, "start", lambda original: functools.partial(start, original))


@functools.cache
def _patch_urllib3() -> None:
    """Both botocore and requests read their streams through urllib3."""
    urllib3 = importlib.import_module("urllib3")

    def checked(chunks: Iterator[bytes], watched: _Response) -> Iterator[bytes]:
        for chunk in chunks:
            watched.body += chunk
            yield chunk
        if _is_truncated(watched):
            raise urllib3.exceptions.ProtocolError(_TRUNCATED)

    def stream(original: Any, response: Any, *arguments: Any, **keywords: Any) -> Any:
        chunks = original(response, *arguments, **keywords)
        watched = _unchecked_stream(response)
        return chunks if watched is None else checked(chunks, watched)

    replace(urllib3.HTTPResponse, "stream", lambda original: functools.partial(stream, original))
