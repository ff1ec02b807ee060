"""Which errors of real HTTP clients allow a regenerated reply to call a tool again."""

import socket
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest
import requests

from cleancut import NotDone
from cleancut.adapters.tool_errors import is_definite_failure

CLIENTS = {
    "httpx": lambda url: httpx.get(url, trust_env=False, timeout=60).raise_for_status(),
    "requests": lambda url: requests.get(url, proxies={"http": ""}, timeout=60).raise_for_status(),
    "urllib": lambda url: urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url).read(),
}


@pytest.mark.parametrize("client", CLIENTS)
@pytest.mark.parametrize(
    ("response", "is_definite"),
    [
        (None, True),
        (b"HTTP/1.0 402 No\r\n\r\n", True),
        (b"HTTP/1.0 503 No\r\n\r\n", True),
        (b"HTTP/1.0 502 No\r\n\r\n", False),
        (b"HTTP/1.0 200 OK\r\nContent-Length: 9\r\n\r\npa", False),
        (b"", False),
    ],
)
def test_only_a_refused_request_has_definitely_failed(client, response, is_definite):
    with socket.socket() as bank, ThreadPoolExecutor() as pool:
        bank.bind(("127.0.0.1", 0))
        if response is not None:
            bank.listen()
        request = pool.submit(CLIENTS[client], f"http://127.0.0.1:{bank.getsockname()[1]}")
        if response is not None:
            with bank.accept()[0] as connection:
                connection.recv(4096)
                connection.sendall(response)
        error = request.exception()
    if isinstance(error, urllib.request.HTTPError):
        error.close()
    assert error is not None
    assert is_definite_failure(error) == is_definite


@pytest.mark.parametrize(
    "cause", [httpx.ReadTimeout(""), ConnectionError(), KeyError("id"), ExceptionGroup("", [TimeoutError()])]
)
def test_only_not_done_overrules_an_uncertain_cause(cause):
    for error in (RuntimeError("no"), NotDone("no")):
        error.__context__ = cause
        assert is_definite_failure(error) == isinstance(error, NotDone)
