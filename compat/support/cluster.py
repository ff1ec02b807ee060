"""Starts a cluster of real processes, and operates it through the CLI and the HTTP API."""

import contextlib
import json
import signal
import subprocess
import sys
import threading
import time
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any, Self

from compat.support.cli import cleancut, executable
from compat.support.waiting import TIMEOUT_SECONDS


class Cluster:
    """The coordinator and participant processes of one cluster folder.

    Args:
        folder: The cluster's folder, as created by `cleancut keys init`.
        host: The program that runs a participant.
        durability: `epoch` or `turn`.
    """

    start_timeout = TIMEOUT_SECONDS
    command_timeout = 60

    def __init__(self, folder: Path, host: Path, durability: str) -> None:
        self.folder = folder
        self.host = host
        self.durability = durability
        self.running: dict[str, subprocess.Popen[str]] = {}
        self._token = ""

    @property
    def coordinators(self) -> list[str]:
        return [file.stem for file in sorted(self.folder.glob("c?.toml"))]

    @property
    def location(self) -> tuple[str, object]:
        """The command-line option that selects this cluster."""
        return "--dir", self.folder

    def start_coordinators(self) -> None:
        children = {}
        for name in self.coordinators:
            command = [*executable(sys.executable), "coordinator"]
            children[name] = self._spawn(name, [*command, "--config", str(self.folder / f"{name}.toml")])
        for name, child in children.items():
            self._wait_line(name, child, "ready")

    def start_participants(self, *names: str) -> None:
        children = {}
        for name in names:
            children[name] = self._spawn(
                name, [sys.executable, str(self.host), str(self.folder), name, self.durability]
            )
        for name, child in children.items():
            self._wait_line(name, child, "member")

    def _spawn(self, name: str, command: list[str]) -> subprocess.Popen[str]:
        logs = self.folder.parent / "logs"
        logs.mkdir(exist_ok=True)
        with (logs / f"{name}.log").open("a") as log:
            child = subprocess.Popen(
                command,
                cwd=self.folder.parent,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
            )
        self.running[name] = child
        return child

    def _wait_line(self, name: str, child: subprocess.Popen[str], word: str) -> None:
        watchdog = threading.Timer(self.start_timeout, child.kill)
        watchdog.start()
        assert child.stdout is not None
        try:
            for line in child.stdout:
                if word in line:
                    return
        finally:
            watchdog.cancel()
        raise AssertionError(f"{name} never printed {word!r}. Its log ends with: {self.log(name)}")

    def log(self, name: str) -> str:
        path = self.folder.parent / "logs" / f"{name}.log"
        return path.read_text()[-1500:] if path.exists() else ""

    def stop(self, stop_signal: int = signal.SIGTERM) -> None:
        """Stop all processes: gracefully with participants first, or all at once with SIGKILL."""
        children = [self.running.pop(name) for name in sorted(self.running, reverse=True)]
        for child in children:
            child.send_signal(stop_signal)
            if stop_signal != signal.SIGKILL:
                with contextlib.suppress(subprocess.TimeoutExpired):
                    child.wait(30)
        for child in children:
            child.kill()
            child.wait()
            for pipe in (child.stdin, child.stdout):
                assert pipe is not None
                with contextlib.suppress(BrokenPipeError):
                    pipe.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop(signal.SIGKILL)

    def cli(self, *arguments: object) -> Any:
        """Run a `cleancut` command on this cluster, and return its JSON output."""
        code, output, errors = cleancut(*arguments, *self.location, "--json", "--timeout", self.command_timeout)
        if code:
            raise AssertionError(f"cleancut {' '.join(map(str, arguments))} exited with {code}: {errors.strip()}")
        return json.loads(output)

    def call(self, method: str, path: str, body: object = None) -> Any:
        """Send a request to the HTTP API, retrying until a coordinator responds."""
        if not self._token:
            self._token = cleancut("keys", "token", "operator", "--dir", self.folder)[1].strip()
        description = json.loads((self.folder / "cleancut.json").read_text())
        deadline = time.monotonic() + TIMEOUT_SECONDS
        text = ""
        while True:
            for address in description["coordinators"]:
                request = urllib.request.Request(
                    f"http://{address}{path}",
                    method=method,
                    data=None if body is None else json.dumps(body).encode(),
                    headers={"Authorization": f"Bearer {self._token}", "Content-Type": "application/json"},
                )
                try:
                    with urllib.request.urlopen(request, timeout=30) as answer:
                        return json.loads(answer.read())
                except urllib.error.HTTPError as error:
                    text = error.read().decode()
                    if error.code not in (429, 502, 503, 504) and "no-agent" not in text:
                        raise AssertionError(f"{method} {path}: {error.code} {text}") from None
                except OSError as error:
                    text = str(error)
            if time.monotonic() > deadline:
                raise AssertionError(f"{method} {path}: no answer in {TIMEOUT_SECONDS:.0f} s: {text}")
            time.sleep(0.2)

    def send(self, agent: str, kind: str, body: object, token: str = "", version: int = 1) -> Any:
        """Send external input to an agent. `token` is its idempotency key."""
        document = {"type": kind, "version": version, "body": body, **({"token": token} if token else {})}
        return self.call("POST", f"/v1/agents/{agent}/messages", document)

    def epoch(self, *options: object) -> Any:
        """Take an epoch (a global snapshot). Retry if it aborts, as it does when a participant joins."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while True:
            try:
                return self.cli("epoch", "trigger", *options)
            except AssertionError:
                if time.monotonic() > deadline:
                    raise
                time.sleep(0.3)

    def state(self, agent: str, epoch: object = "latest") -> dict[str, Any]:
        """Read an agent's fields in an epoch directly from the store."""
        fields: dict[str, Any] = self.cli("epoch", "state", epoch, agent, "--offline")["fields"]
        return fields
