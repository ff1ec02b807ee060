"""Records a new release's data fixtures by running its sample program `depot.py`.

They cover retention, on-demand agents, calls, dead letters, serializers, encryption and exported epochs.
"""

import json
import shutil
import signal
import tempfile
import time
from pathlib import Path
from typing import Any

from compat.data.depot.driver import CUSTOMERS, FORGOTTEN, TRAVELLER, Depot, agents_of, steps_of
from compat.support.cli import cleancut, run_checked, run_json
from compat.support.fixtures import write_archive, write_expected
from compat.support.network import free_ports
from compat.support.waiting import until

FIXTURES = ("alone-epoch.killed", "alone-epoch.rest", "alone-turn.killed", "alone-turn.rest", "cluster-turn.killed")

ENCRYPTED = ("alone-epoch.killed", "cluster-turn.killed")

ARCHIVED = ("alone-turn.rest", "cluster-turn.killed")

SCANS = 14
"""The number of 3 MiB step results that makes the effect ledger start an archive."""

EXPORTED = "cluster-turn.killed"

POLICY = {"kind": "manual", "pause_ms": 0, "takeover_after_ms": 0, "keep_last": 3, "keep_hourly": 0, "keep_daily": 0}

REMINDER = 60
"""The delay in seconds of a timer that must still be pending when the program stops."""


def prepare(depot: Depot, name: str) -> None:
    """Create the folder with manual epochs, run some steps, and restart the processes."""
    folder = depot.folder
    names: tuple[str, ...] = ("alone",)
    if name.startswith("cluster"):
        ports = free_ports(6)
        names = ("p1", "p2", "p3")
        listed = ",".join(f"c{n + 1}=127.0.0.1:{ports[2 * n]}:{ports[2 * n + 1]}" for n in range(3))
        run_checked("keys", "init", folder, "--coordinators", listed, "--cluster", "depot")
        policy = "".join(
            f"{key} = {json.dumps(value)}\n" for key, value in {**POLICY, "durability": depot.durability}.items()
        )
        for file in folder.glob("c?.toml"):
            file.write_text(f'timing = "slow"\nlease_ms = 5000\n{file.read_text()}\n[policy]\n{policy}')
    depot.start_coordinators()
    depot.start_participants(*names)
    rules = ("--keep-last", 3, "--keep-hourly", 0, "--keep-daily", 0)
    depot.cli("policy", "set", "--kind", "manual", "--pause", "0s", "--takeover-after", "0s", *rules)
    assert depot.request_all("call", ("archivist/main", "Work", {}, "")) == [True]
    if name in ARCHIVED:
        answers = depot.request_all(
            "call", *(("archivist/main", "Fill", {"number": number}, "") for number in range(SCANS))
        )
        assert answers == [True] * SCANS, answers

        def logged() -> dict[str, int]:
            """Take an epoch, which lets the log be compacted, and return the sizes of the log's files."""
            depot.epoch()
            return {file.name: file.stat().st_size for file in folder.glob("local/*/log/*") if file.exists()}

        assert until(lambda: "archive.sqlite" in logged()), logged()
    depot.stop()
    if name in ENCRYPTED:
        run_checked("keys", "encrypt", "--dir", folder)
    depot.start_coordinators()
    depot.start_participants(*names)


def run_workload(depot: Depot, name: str) -> dict[str, Any]:
    """Run the workload, stop the processes, and return the values that the checker should find."""
    folder = depot.folder
    cli = depot.cli
    fills: list[int] = []

    def wait(condition: Any) -> None:
        assert until(condition), "\n".join(f"{process}: {depot.log(process)}" for process in depot.running)

    def fill() -> None:
        fills.append(number := len(fills) + 1)
        depot.ingest(
            *((agent, "Fill", {"number": number}, f"{agent} {number}") for agent in ("vault/main", "readable/main"))
        )

    def filled() -> None:
        fill()
        assert all(
            state == {"fills": fills, "wrong": []}
            for state in depot.read_states("vault/main", "readable/main").values()
        )
        depot.epoch()

    def asleep() -> bool:
        return not any(cli("agent", "list", "--kind", kind, "--awake")["agents"] for kind in ("customer", "pickled"))

    (depot.world / "broken").touch()
    (depot.world / "hang").touch()
    if depot.coordinators:
        wait(
            lambda: (
                [participant["shards"].get("customer") for participant in cli("participants")["participants"]].count(
                    512
                )
                == 2
            )
        )
    filled()
    bought = [
        (agent, "Buy", {"cents": position + 1}, f"buy {position}")
        for position, agent in enumerate(CUSTOMERS + FORGOTTEN)
    ]
    answers = depot.request_all(
        "call", *bought, ("pickled/one", "Fill", {"number": 1}, ""), (TRAVELLER, "Job", {"id": "before"}, "")
    )
    assert answers == [*range(999, 999 - len(bought), -1), None, None], answers
    filled()
    assert depot.request_all("call", (FORGOTTEN[0], "Quit", {}, "")) == [None]
    assert cli("agent", "forget", FORGOTTEN[1])["forgotten"]
    if name in ENCRYPTED:
        run_checked("keys", "rotate", "--dir", folder)
    if depot.coordinators:
        leaving = depot.running["p3"]
        leaving.terminate()
        assert leaving.wait(120) == 0, depot.log("p3")
    depot.ingest(
        ("postman/main", "Post", {"to": TRAVELLER, "id": "meanwhile"}, ""),
        ("treasurer/lost", "Job", {"id": "lost"}, ""),
        ("stubborn/main", "Job", {"id": "again"}, ""),
        ("fragile/main", "Job", {"id": "poison"}, ""),
        ("fussy/main", "Job", {"id": "letter 1"}, ""),
        ("fussy/main", "Job", {"id": "letter 2"}, ""),
    )
    depot.ingest(("fragile/main", "Job", {"id": "behind the poison"}, ""))
    assert depot.request_all("call:3", ("asker/main", "Wish", {"id": "holiday"}, "wish"))[0]["error"] == "CallTimeout"
    wait(lambda: [len(items) for items in depot.waiting().values()] == [1, 1, 2, 1] and "again" in depot.effects)
    filled()
    cli("store", "gc", "--thorough")
    depot.request_all("call", (CUSTOMERS[0], "Remind", {"seconds": REMINDER}, ""))
    rings = time.monotonic() + REMINDER
    wait(asleep)
    savepoint = depot.epoch("--name", "golden")["epoch"]
    at_savepoint = list(fills)
    filled()
    cli("store", "gc")
    waiting = depot.waiting()
    expected = {
        "savepoint": savepoint,
        "fills at the savepoint": at_savepoint,
        "customers": {
            agent["agent"]: agent["participant"] for agent in cli("agent", "list", "--kind", "customer")["agents"]
        },
        "incarnation": cli("status")["incarnation"] + (name == "alone-epoch.killed"),
    }
    assert sorted(expected["customers"]) == sorted(CUSTOMERS)
    assert 1 not in depot.retained_epochs()
    assert len(set(expected["customers"].values())) == (2 if depot.coordinators else 1)

    # After a kill, the following input, turns and running step are in the log but in no epoch.
    fill()
    if name.endswith("killed"):
        depot.ingest(("treasurer/cut", "Job", {"id": "cut"}, "cut"))
        wait(lambda: "cut" in depot.effects)
        (cut,) = cli("steps", "list", "--agent", "treasurer/cut")["effects"]
        waiting["in doubt"]["treasurer/cut"] = cut["token"]
        expected["kept"] = depot.retained_epochs()
    fill()
    if depot.durability == "turn":
        depot.read_states("vault/main", "readable/main")
    depot.stop(signal.SIGKILL if name.endswith("killed") else signal.SIGTERM)
    assert time.monotonic() < rings, "the machine is too busy: the reminder fired too early"
    return {
        **expected,
        "kept": expected.get("kept") or depot.retained_epochs(),
        "fills": fills,
        "waiting": waiting,
        "bank": depot.effects,
    }


def record_fixture(target: Path, name: str) -> None:
    """Write the fixture `name` into the release's data folder `target`."""
    durability, _, stopped = name.partition("-")[2].partition(".")
    with tempfile.TemporaryDirectory(prefix="cleancut-") as temporary:
        folder = Path(temporary) / "depot"
        # Run a copy, so that the checkout's path does not end up in the fixture.
        with Depot(folder, Path(shutil.copy(target / "depot.py", temporary)), durability) as depot:
            prepare(depot, name)
            expected = run_workload(depot, name)

        write_archive(target / f"{name}.tar.xz", [folder, depot.world])
        savepoint = expected["savepoint"]
        fills = expected.pop("fills at the savepoint")
        epochs = {number: agents_of(folder, number) for number in (savepoint, expected["kept"][-1])}
        extra = {"durability": durability, "stopped": stopped, "policy": POLICY, "steps": steps_of(folder)}
        write_expected(target / f"{name}.json", {**expected, **extra, "epochs": epochs})
        if name == EXPORTED:
            file = target / "export.cleancut"
            key = target / "export.pub"
            run_checked("epoch", "export", savepoint, "--dir", folder, "--out", file, "--force")
            key.write_text(cleancut("keys", "public", "--dir", folder)[1])
            file.chmod(0o644)
            verified = run_json("verify", file, "--key", key)
            for epoch in verified["epochs"]:
                del epoch["file"]
            write_expected(
                target / "export.json",
                {"epoch": savepoint, "verify": verified, "fills": fills, "agents": epochs[savepoint]},
            )
