"""Reads the library objects that are data, although their hidden state makes them look like clients. No I/O.

A client counts by its class. If these did too, the payments for two rows would be the same call.
"""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Callable


def _request(request: Any, body: object) -> object:  # noqa: ANN401 - its library is not imported
    # Headers have credentials, and a multipart body has a random boundary.
    if "multipart/" in str(request.headers.get("content-type")):
        body = None
    if isinstance(body, bytes):
        body = body.decode("latin-1")  # fresh values are found only in text
    return [request.method, str(request.url), body]


_READERS: Final[dict[str, Callable[[Any], object]]] = {
    "sqlite3.Row": lambda row: [item for item in zip(row.keys(), row, strict=True) if item[1] is not None],
    "re.Match": lambda match: [match[0], *match.groups()],
}
_STRICT_READERS: Final[dict[str, Callable[[Any], object]]] = {
    **_READERS,
    # A correct program may put a nonce into these, so only `strict` may stop for a difference.
    "email.Message": lambda mail: [str(mail[header]) for header in ("To", "Cc", "Bcc", "Subject")],
    "httpx.Request": lambda request: _request(request, getattr(request, "_content", None)),
    "requests.PreparedRequest": lambda request: _request(request, request.body),
}


@functools.lru_cache(1024)
def content_reader(cls: type, *, strict: bool) -> Callable[[Any], object] | None:
    """Return the function that reads the content of this class's instances, if there is one."""
    readers = _STRICT_READERS if strict else _READERS
    for base in cls.__mro__:
        package = str(base.__module__).partition(".")[0]
        if reader := readers.get(f"{package}.{base.__name__}"):
            return reader
    return None
