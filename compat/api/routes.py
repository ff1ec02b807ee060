"""Discovers the routes and request keys of the HTTP API from a running coordinator."""

import json
import re
import subprocess
import sys
import threading
import time
import urllib.error
import urllib.request
from pathlib import Path
from typing import Self

from compat.support.cli import cleancut
from compat.support.network import free_ports

_PRINT_ROUTES = """
import json, sys
from importlib.metadata import entry_points
from aiohttp.web_urldispatcher import UrlDispatcher
freeze = UrlDispatcher.freeze
def freeze_and_print(self):
    freeze(self)
    print("ROUTES", json.dumps([[route.method, route.resource.canonical] for route in self.routes()]), flush=True)
UrlDispatcher.freeze = freeze_and_print
(script,) = entry_points(group="console_scripts", name="cleancut")
sys.exit(script.load()())
"""


class ApiServer:
    """A real coordinator process that reports which routes it serves.

    Attributes:
        folder: The cluster's folder.
        routes: ``METHOD /path/{}``, sorted.
    """

    def __init__(self, temporary: str) -> None:
        self.folder = folder = Path(temporary) / "shop"
        raft, http = free_ports(2)
        code, _, errors = cleancut("keys", "init", folder, "--coordinators", f"c1=127.0.0.1:{raft}:{http}")
        assert code == 0, errors
        self._url = f"http://127.0.0.1:{http}"
        self._token = cleancut("keys", "token", "operator", "--dir", folder)[1].strip()
        command = [sys.executable, "-c", _PRINT_ROUTES, "coordinator", "--config", str(folder / "c1.toml")]
        self._child = subprocess.Popen(
            command, cwd=temporary, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
        )
        watchdog = threading.Timer(120, self._child.kill)
        watchdog.start()
        assert self._child.stdout is not None
        routes: list[list[str]] = []
        for line in self._child.stdout:
            if line.startswith("ROUTES "):
                routes += json.loads(line.removeprefix("ROUTES "))
            if "ready" in line:
                break
        watchdog.cancel()
        self.routes = sorted({f"{method} {re.sub('{[^}]*}', '{}', path)}" for method, path in routes})

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._child.terminate()
        self._child.wait(60)
        assert self._child.stdout is not None
        self._child.stdout.close()

    def error(self, route: str, body: object) -> dict[str, str]:
        """Send an invalid request, and return the error in the response. Retry while there is no leader."""
        method, _, path = route.partition(" ")
        filled = path.replace("agents/{}", "agents/no/one").replace("epochs/{}", "epochs/1").replace("{}", 32 * "0")
        request = urllib.request.Request(
            self._url + filled,
            method=method,
            data=json.dumps(body).encode(),
            headers={"Authorization": f"Bearer {self._token}", "Content-Type": "application/json"},
        )
        details: dict[str, str] = {}
        for _ in range(100):
            try:
                with urllib.request.urlopen(request, timeout=60):
                    return {}
            except urllib.error.HTTPError as error:
                details = json.loads(error.read())["error"]
                if error.code != 503:
                    break
                time.sleep(0.3)
        return details

    def bodies(self) -> dict[str, list[str]]:
        """Return each route's body keys, taken from the hint in its `unknown-key` error."""
        keys = {}
        for route in self.routes:
            if route.startswith(("POST", "PUT")):
                error = self.error(route, {"no_such_key": 1})
                if error.get("code") == "unknown-key":
                    listing = re.search(r"(?:\bare:?|:) (.*)", error["hint"])
                    assert listing, f"cannot find the keys of {route} in the hint {error['hint']!r}"
                    keys[route] = sorted(re.findall(r"\w+", listing[1]))
        return keys
