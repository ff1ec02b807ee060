"""The whole team in a temporary folder, with a crash and a deploy: python demo.py."""

import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import settings
from agents import TEAM
from services import rows

CLEANCUT = (sys.executable, "-m", "cleancut")


class Team:
    """A coordinator, and a process for each kind of agent. They end when `cleanup` does."""

    def __init__(self, cleanup: ExitStack) -> None:
        self.cleanup = cleanup
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        folder = settings.FOLDER = Path(cleanup.enter_context(tempfile.TemporaryDirectory()), "cluster")
        # The demo must not reach a real cluster that your shell points to.
        self.environment = {name: text for name, text in os.environ.items() if not name.startswith("CLEANCUT_")}
        self.environment["CLEANCUT_DIR"] = str(folder)
        with socket.create_server(("127.0.0.1", 0)) as raft, socket.create_server(("127.0.0.1", 0)) as http:
            self.port = http.getsockname()[1]
            coordinator = f"c1=127.0.0.1:{raft.getsockname()[1]}:{self.port}"
            self.cleancut("keys", "init", folder, "--durability", "turn", "--coordinators", coordinator)
            self.token = self.cleancut("keys", "token", "operator")
        self.start("coordinator", *CLEANCUT, "coordinator", "--config", folder / "c1.toml")
        self.until("the coordinator is ready", lambda: "ready at" in self.log("coordinator"))
        self.host(*TEAM)

    def cleancut(self, *words: str | Path) -> str:
        return subprocess.check_output([*CLEANCUT, *words], env=self.environment, text=True).strip()

    def start(self, name: str, *command: str | Path) -> None:
        with (settings.FOLDER / f"{name}.log").open("w") as log:
            process = subprocess.Popen(command, env=self.environment, stdout=log, stderr=log)
        self.processes[name] = self.cleanup.enter_context(process)
        self.cleanup.callback(process.kill)

    def host(self, *kinds: str) -> None:
        for kind in kinds:
            self.start(kind, sys.executable, Path(__file__).with_name("host.py"), kind)
        self.until(f"at work: {', '.join(kinds)}", lambda: all("works in" in self.log(kind) for kind in kinds))

    def restart(self, kind: str, how: signal.Signals) -> None:
        self.processes[kind].send_signal(how)
        print(f"{how.name} to the {kind}: it ends with {self.processes[kind].wait()}")
        self.host(kind)

    def log(self, name: str) -> str:
        return (settings.FOLDER / f"{name}.log").read_text()

    def api(self, path: str, body: dict | None = None) -> dict[str, Any]:
        """The answer; empty if the cluster says to try again."""
        with closing(HTTPConnection("127.0.0.1", self.port, timeout=60)) as connection:
            headers = {"Authorization": f"Bearer {self.token}"}
            connection.request("POST" if body else "GET", f"/v1/{path}", body and json.dumps(body), headers)
            answer = connection.getresponse()
            if 400 <= answer.status < 500:
                sys.exit(f"{path}: {answer.read().decode()}")
            return json.load(answer) if answer.status < 300 else {}

    def order(self, name: str, occasion: str, cents: int) -> None:
        body = {"type": "Order", "token": name, "body": {"id": name, "occasion": occasion, "cents": cents}}
        self.until(f"order {name}: a {occasion} card", lambda: self.api("agents/desk/main/messages", body))

    def until(self, what: str, condition: Callable[[], Any]) -> Any:
        end = time.monotonic() + 150
        while not (found := condition()):
            if time.monotonic() > end or any(each.poll() is not None for each in self.processes.values()):
                logs = "".join(f"--- {name}\n{self.log(name)[-2000:]}" for name in self.processes)
                sys.exit(f"{logs}This did not happen: {what}")
            time.sleep(0.1)
        print(what, flush=True)
        return found


def main(team: Team) -> None:
    team.order("o1", "birthday", 500)
    team.until("the bank has taken the money", lambda: rows("bank.jsonl"))
    team.restart("cashier", signal.SIGKILL)

    team.order("o2", "wedding", settings.REVIEW_FROM_CENTS)
    (question,) = team.until("the order's reviewer asks a person", lambda: team.api("questions").get("questions"))
    team.restart("reviewer", signal.SIGTERM)
    team.until("the person says yes", lambda: team.api(f"questions/{question['token']}/answer", {"answer": True}))

    team.until("the cards are sent:", lambda: len(rows("cards.jsonl")) >= 2)
    for card in rows("cards.jsonl"):
        print(f"  {card['order']}: {card['text']}")
    for name in ("bank.jsonl", "cards.jsonl"):
        if sorted(row["order"] for row in rows(name)) != ["o1", "o2"]:
            sys.exit(f"{name} does not have each order once: {rows(name)}")
    print("each order was charged once and sent once")


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that the team ends, too
    with ExitStack() as stack:
        main(Team(stack))
