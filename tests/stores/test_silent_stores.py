"""A store that accepts connections and never answers is reported."""

import socket
import threading
import time

import pytest

from cleancut import StoreError
from protocol import storage
from protocol.storage import hdfs, timeouts
from protocol.storage.bucket_client import BucketClient, RequestFailed
from tests.support.waiting import block_until


def test_a_silent_name_node_gives_an_error(monkeypatch):
    monkeypatch.setattr(hdfs, "BUCKET_SILENCE_SECONDS_MAX", 0.3)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        store = storage.connect(f"hdfs://127.0.0.1:{silent.getsockname()[1]}/epochs", "shop", writable=False)
        for request, definite in ((lambda: store.get("a", size_max=1), True), (lambda: store.put("a", b"1"), False)):
            with pytest.raises(StoreError, match="no answer within") as failure:
                request()
            assert failure.value.definite == definite


def test_a_store_that_is_slow_to_open_is_named_and_still_opens(monkeypatch, caplog, tmp_path):
    def slow_probe(_store):
        block_until(lambda: "has not answered" in caplog.text)

    threads = set(threading.enumerate())
    storage.open_store(str(tmp_path), "shop")
    assert caplog.text == ""
    assert set(threading.enumerate()) <= threads  # one of an earlier test may have ended
    monkeypatch.setattr(timeouts, "SILENCE_SECONDS", 0.01)
    monkeypatch.setattr(storage, "probe", slow_probe)
    assert storage.open_store(str(tmp_path), "shop").put("a", b"1")
    assert str(tmp_path) in caplog.text


@pytest.mark.parametrize(("seconds", "is_reported"), [(0, False), (11, True)])
def test_a_bucket_is_named_before_a_silent_request_is_repeated(monkeypatch, caplog, seconds, is_reported):
    settings = {"ACCESS_KEY_ID": "dummy", "SECRET_ACCESS_KEY": "dummy", "ENDPOINT_URL": "http://127.0.0.1:1"}
    for name, text in settings.items():
        monkeypatch.setenv(f"AWS_{name}", text)
    now = [0.0]

    def attempt():
        if now[0]:
            return "answered"
        now[0] = 0.1 + seconds
        raise RequestFailed("get", "a", "timed out")

    monkeypatch.setattr(time, "monotonic", lambda: now[0])
    assert BucketClient("s3://bucket/epochs").retrying(attempt) == "answered"
    assert ("s3://bucket/epochs has not answered" in caplog.text) == is_reported
