"""Reads common library objects that say what a call is about, but have neither equality nor public strings for it."""

# ruff: noqa: ANN401 - these libraries are not imported

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import Any, Final

_VOLATILE_HEADERS: Final = (
    *("user-agent", "accept-encoding"),
    *("request-id", "correlation-id", "trace-id", "traceparent", "tracestate"),
)
"""Suffixes of the headers that change with a library's version, or with each attempt."""


def _http_client(client: Any) -> dict[str, object]:
    """A client for one tenant often differs from the next only in a header."""
    headers = sorted((name.lower(), text) for name, text in client.headers.items())
    return {
        "headers": repr([header for header in headers if not header[0].endswith(_VOLATILE_HEADERS)]),
        "params": str(getattr(client, "params", "")),
    }


def _http_response(response: Any) -> dict[str, object]:
    return {"content": vars(response).get("_content")}  # the public property may read from the network


def _mail(mail: Any) -> dict[str, object]:
    return {"headers": repr(list(mail.raw_items())), "payload": mail.get_payload()}


def _xml(root: Any) -> dict[str, object]:
    return {"elements": repr([(node.tag, node.items(), node.text, node.tail, len(node)) for node in root.iter()])}


def _match(match: Any) -> dict[str, object]:
    return {"groups": repr((match.group(), *match.groups()))}


def _file(file: Any) -> dict[str, object]:
    name = getattr(file, "name", None)
    return {} if isinstance(name, int) else {"name": name}  # a descriptor differs in each process


def _secret(secret: Any) -> dict[str, object]:
    return {"value": str(secret)}


_READERS: Final[dict[str, Callable[[Any], dict[str, object]]]] = {
    "httpx.BaseClient": _http_client,
    "httpx2.BaseClient": _http_client,
    "requests.Session": _http_client,
    "aiohttp.ClientSession": _http_client,
    "httpx.Response": _http_response,
    "httpx2.Response": _http_response,
    "requests.Response": _http_response,
    "email.Message": _mail,
    "xml.Element": _xml,
    "re.Match": _match,
    "starlette.Secret": _secret,
    "_io._IOBase": _file,
}
"""By the package and the name of a base class."""


@lru_cache(1024)
def _reader_of(cls: type) -> Callable[[Any], dict[str, object]] | None:
    names = (f"{str(base.__module__).partition('.')[0]}.{base.__name__}" for base in cls.__mro__)
    return next((_READERS[name] for name in names if name in _READERS), None)


def contents_of(value: object) -> dict[str, object]:
    """Return what distinguishes an object from others of its class, or nothing if the class is unknown."""
    cls: Any = type(value)
    reader = _reader_of(cls)
    return {} if reader is None else reader(value)
