"""A real S3 server (SeaweedFS) on loopback, and a proxy in front of it that injects network and server faults.

A test passes the port from `seaweedfs` to `faulty_proxy`, points its client at the proxy with `variables`, and selects
faults with `Proxy.next` or `Proxy.at_random`.
"""

import http.client
import itertools
import json
import os
import random
import shutil
import subprocess
import sys
import threading
import time
from collections import Counter
from contextlib import closing, contextmanager
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from simulations.processes.demo.ports import free_ports
from tests.support.prerequisites import leave_out

BUCKET = "epochs"
KEY_ID = "tester"
SECRET = "canary-secret-of-the-bucket"
ADMIN_ID = "admin"
"""It may make buckets, and has the same secret."""
FAULTS = ["cut request", "cut answer", "cut body", "delay", "repeat", "500 after", 409, 429, 503]
CODES = {
    403: "AccessDenied",
    409: "ConditionalRequestConflict",
    429: "TooManyRequests",
    500: "InternalError",
    503: "SlowDown",
}


def variables(port):
    """Return environment variables with dummy credentials and a loopback endpoint, so no other host is contacted."""
    return {
        "AWS_ENDPOINT_URL": f"http://127.0.0.1:{port}",
        "AWS_ACCESS_KEY_ID": KEY_ID,
        "AWS_SECRET_ACCESS_KEY": SECRET,
    }


def ask(port, method, path, body=b"", headers=None):
    """Send an HTTP request to a loopback port. Return the status, headers and body."""
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request(method, path, body, headers or {})
        answer = connection.getresponse()
        return answer.status, answer.getheaders(), answer.read()


@contextmanager
def seaweedfs(folder):
    """Start a server that has the bucket `BUCKET`, and yield its S3 port."""
    weed = shutil.which("weed", path=f"{sys.prefix}/seaweedfs/bin:{os.environ['PATH']}")
    if weed is None:
        leave_out("SeaweedFS is not installed. With micromamba: make seaweedfs; or put its `weed` on the PATH")
    rights = {
        "name": "tester",
        "credentials": [{"accessKey": KEY_ID, "secretKey": SECRET}],
        "actions": ["Read", "Write", "List"],
    }
    admin = {"name": ADMIN_ID, "credentials": [{"accessKey": ADMIN_ID, "secretKey": SECRET}], "actions": ["Admin"]}
    (folder / "s3.json").write_text(json.dumps({"identities": [rights, admin]}))
    names = [f"{part}.port{kind}" for part in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")]
    ports = dict(zip(names, free_ports(len(names)), strict=True))
    command = [
        weed,
        "-logtostderr",
        "server",
        "-dir=.",
        "-ip=127.0.0.1",
        "-ip.bind=127.0.0.1",
        "-master.telemetry=false",
        "-master.peers=none",
        "-master.volumeSizeLimitMB=8192",
        "-volume.max=32",
        "-s3",
        "-s3.config=s3.json",
        "-s3.port.iceberg=0",
        "-s3.localSocket=s3.sock",
        "-filer.localSocket=filer.sock",
        *(f"-{name}={port}" for name, port in ports.items()),
    ]
    env = {"HOME": str(folder), "WEED_MASTER_VOLUME_GROWTH_COPY_1": "1"}
    log = folder / "log"
    with (
        log.open("ab") as output,
        subprocess.Popen(command, cwd=folder, env=env, stdout=output, stderr=output) as server,
    ):
        try:
            deadline = time.monotonic() + 90
            while not _takes_writes(ports):
                assert server.poll() is None, log.read_text()[-2000:]
                assert time.monotonic() < deadline, log.read_text()[-2000:]
                time.sleep(0.05)
            yield ports["s3.port"]
        finally:
            server.kill()
            for part in ("master", "volume", "filer", "s3"):  # it has no option for these
                Path(f"/tmp/seaweedfs-{part}-grpc-{ports[f'{part}.port.grpc']}.sock").unlink(missing_ok=True)


def _takes_writes(ports):
    try:
        ask(ports["s3.port"], "GET", "/status")
        # The first write makes a volume. The server then holds writes back until it is 15 seconds old.
        return all(ask(ports["filer.port"], "PUT", f"/buckets/{BUCKET}/ready", b"x")[0] == 201 for _ in range(2))
    except OSError:
        return False


class Proxy(ThreadingHTTPServer):
    """Forwards requests to the port `target`. `choose(method, path)` returns None or the fault for a request.

    * A status code: respond with it, without forwarding.
    * ``cut request``, ``cut answer``: close the connection before or after the server has acted.
    * ``cut body``: close it in the middle of the response.
    * ``repeat``: forward the request twice.
    * ``500 after``: forward it, but respond with 500.
    * ``hold``: forward it once `release` is set, and then set `arrived`.
    * ``delay``: forward it after a short pause.
    * ``yes``: respond with 200 without forwarding, like a server that ignores the condition of a write.
    """

    request_queue_size = 128

    def __init__(self, target):
        super().__init__(("127.0.0.1", 0), _Forward)
        self.ask = partial(ask, target)
        self.choose = lambda method, path: None
        self.faults = Counter()
        self.requests = Counter()
        self.release = threading.Event()
        self.arrived = threading.Event()

    def next(self, method, *faults):
        """Inject these faults, one each, into the next requests with this HTTP method."""
        left = list(faults)
        self.choose = lambda asked, path: left.pop(0) if left and asked == method else None

    def at_random(self, share):
        """Inject faults into this fraction of all requests, cycling through `FAULTS`."""
        draw = random.Random(1)
        faults = itertools.cycle(FAULTS)
        self.choose = lambda method, path: next(faults) if draw.random() < share else None

    def handle_error(self, request, address):
        if not isinstance(sys.exception(), ConnectionError):  # clients give up, and are killed
            super().handle_error(request, address)


class _Forward(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def forward(self):
        proxy = self.server
        length = int(self.headers.get("content-length", 0))
        body = self.rfile.read(length)
        fault = proxy.choose(self.command, self.path)
        proxy.requests[self.command] += 1
        proxy.faults[fault] += 1
        if fault == "cut request" or len(body) < length:
            return self.cut()
        if isinstance(fault, int):
            return self.refuse(fault)
        if fault == "yes":
            return self.answer(200, [("ETag", '"1"')], b"")
        if fault in {"hold", "delay"}:
            proxy.release.wait(None if fault == "hold" else 0.3)
        for _ in range(2 if fault == "repeat" else 1):
            status, headers, answer = proxy.ask(self.command, self.path, body, dict(self.headers))
        if fault == "hold":
            proxy.arrived.set()
        if fault == "cut answer":
            return self.cut()
        if fault == "500 after":
            return self.refuse(500)
        return self.answer(status, headers, answer, whole=fault != "cut body")

    do_GET = do_PUT = do_HEAD = do_POST = do_DELETE = forward  # noqa: N815

    def refuse(self, status):
        # S3 quotes a request that it refuses, with its token.
        code = f"<Code>{CODES[status]}</Code>" if status in CODES else ""
        self.answer(status, [], f"<Error>{code}<Message>{self.path} {self.headers}</Message></Error>".encode())

    def answer(self, status, headers, body, *, whole=True):
        self.send_response_only(status)
        for name, value in {"Content-Length": len(body), **{name.title(): value for name, value in headers}}.items():
            if name != "Transfer-Encoding":
                self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body if whole else body[: len(body) // 2])
        if not whole:
            self.cut()

    def cut(self):
        self.close_connection = True


@contextmanager
def faulty_proxy(target, tls=None):
    with Proxy(target) as proxy:
        if tls is not None:
            proxy.socket = tls.wrap_socket(proxy.socket, server_side=True)
        thread = threading.Thread(target=proxy.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield proxy
        finally:
            proxy.release.set()
            proxy.shutdown()
            thread.join()
