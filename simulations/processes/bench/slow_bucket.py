"""An in-memory S3 server on loopback, limited to what a cluster uses. It delays and times each request."""

from __future__ import annotations

import os
import threading
import time
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import TYPE_CHECKING
from urllib.parse import parse_qs, unquote, urlsplit

from protocol.storage.credentials import AWS_ENDPOINTS

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator


def count_sequential(requests: Iterable[tuple[float, float]]) -> int:
    """Return the length of the longest chain of non-overlapping (start, end) requests."""
    count = 0
    free = 0.0
    for began, ended in sorted(requests, key=lambda times: times[1]):
        if began >= free:
            count = count + 1
            free = ended
    return count


class Bucket(ThreadingHTTPServer):
    """Holds the objects, the delay per request in seconds, and each request's start and end time."""

    request_queue_size = 1024

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Request)
        self.objects: dict[str, bytes] = {}
        self.delay = 0.0
        self.requests: list[tuple[float, float]] = []


@contextmanager
def slow_bucket() -> Iterator[Bucket]:
    """Serve a bucket, and point every ``s3://`` store of this process and its children at it."""
    before = dict(os.environ)
    with Bucket() as bucket:
        threading.Thread(target=bucket.serve_forever, args=(0.05,), daemon=True).start()
        os.environ.update(dict.fromkeys(AWS_ENDPOINTS, f"http://127.0.0.1:{bucket.server_port}"))
        os.environ.update(dict.fromkeys(("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_REGION"), "bench"))
        try:
            yield bucket
        finally:
            os.environ.clear()
            os.environ.update(before)
            bucket.shutdown()


class _Request(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def log_message(self, *_: object) -> None:
        """Keep no log."""

    def do_GET(self) -> None:
        """Answer any request."""
        bucket = self.server
        began = time.perf_counter()
        assert isinstance(bucket, Bucket), "no other server has this handler"
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        time.sleep(bucket.delay)
        status, data, headers = self._answer(bucket.objects, body)
        if "/audit/" not in self.path:  # only manually triggered epochs write audit records, so exclude them
            bucket.requests.append((began, time.perf_counter()))
        self.send_response(status)
        headers |= {"ETag": '"1"', "Last-Modified": self.date_time_string(), "Content-Length": str(len(data))}
        for name, text in headers.items():
            self.send_header(name, text)
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else data)

    do_PUT = do_HEAD = do_DELETE = do_GET  # noqa: N815 - the names that the server looks for

    def _answer(self, objects: dict[str, bytes], body: bytes) -> tuple[int, bytes, dict[str, str]]:
        url = urlsplit(self.path)
        key = unquote(url.path).lstrip("/").partition("/")[2]
        if not key:
            prefix = parse_qs(url.query).get("prefix", [""])[0]
            now = time.strftime("%FT%TZ", time.gmtime())
            listed = "".join(
                f"<Contents><Key>{name}</Key><Size>{len(data)}</Size><LastModified>{now}</LastModified></Contents>"
                for name, data in sorted(objects.copy().items())
                if name.startswith(prefix)
            )
            return 200, f"<ListBucketResult>{listed}</ListBucketResult>".encode(), {}
        if self.command == "PUT":
            if "if-none-match" in self.headers and key in objects:
                return 412, b"", {}
            objects[key] = body
            return 200, b"", {}
        if self.command == "DELETE":
            objects.pop(key, None)
            return 204, b"", {}
        if (data := objects.get(key)) is None:
            return 404, b"<Error><Code>NoSuchKey</Code></Error>", {}
        if "range" not in self.headers:
            return 200, data, {}
        first, last = self.headers["range"].removeprefix("bytes=").split("-")
        start = int(first) if first else max(0, len(data) - int(last))
        part = data[start : int(last) + 1 if first and last else None]
        return 206, part, {"Content-Range": f"bytes {start}-{start + len(part) - 1}/{len(data)}"}
