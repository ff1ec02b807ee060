"""Records a new release's data fixtures by running its sample program `desk.py`.

They cover open turns, framework adapters, schedules, history, backups, access tokens and logs in PostgreSQL.
"""

import contextlib
import json
import shutil
import signal
import tempfile
from pathlib import Path
from typing import Any

from compat.data.desk.driver import GUESTS, Desk, history_of, states_of
from compat.support.cli import cleancut, run_checked
from compat.support.fixtures import TEN_YEARS, write_fixture
from compat.support.network import free_ports
from compat.support.postgres import dump_database, find_postgresql, temporary_database
from compat.support.waiting import until

FIXTURES = ("desk-turn.killed", "desk-epoch.rest", "desk-keys.killed", "desk-postgresql.killed")


def prepare(desk: Desk, name: str) -> None:
    """Create and start the cluster, with manual epochs. `desk-keys` migrates from a shared secret to separate keys."""
    folder = desk.folder
    if name in ("desk-keys.killed", "desk-postgresql.killed"):
        run_checked(
            "keys", "init", folder, "--coordinators", "c1=127.0.0.1:{}:{}".format(*free_ports(2)), "--cluster", "desk"
        )
        file = folder / "c1.toml"
        file.write_text(f'lease_ms = 30000\n{file.read_text()}\n[policy]\ndurability = "turn"\n')
    if name == "desk-keys.killed":
        desk.start_coordinators()
        desk.start_participants("p2")
        desk.epoch("--name", "shared")
        desk.stop()
        run_checked("keys", "separate", "--dir", folder)
        for participant in ("p1", "p2"):
            run_checked(
                "keys",
                "participant",
                participant,
                "--into",
                folder.with_name(participant),
                "--days",
                3650,
                "--dir",
                folder,
            )
    desk.start()
    options = (
        "--kind",
        "manual",
        "--pause",
        "0s",
        "--takeover-after",
        "0s",
        "--keep-last",
        5,
        "--keep-history",
        TEN_YEARS,
    )
    desk.cli("policy", "set", *options)


def tokens(desk: Desk) -> dict[str, Any]:
    """Create one access token that is limited to an agent kind, and one that is revoked."""
    issued = {}
    for name, *extra in (("web", "client", "--kind", "till"), ("ann", "operator")):
        code, output, errors = cleancut(
            "keys", "token", *extra, "--name", name, "--for", TEN_YEARS, "--dir", desk.folder
        )
        assert code == 0, errors
        issued[name] = output.strip()
    assert [desk.status_of(token, "clock/main") for token in issued.values()] == [403, 200]
    desk.cli("keys", "revoke", "ann")
    listed = {key["name"]: [key["role"], key["state"]] for key in desk.cli("keys", "list")["keys"]}
    return {"tokens": issued, "keys": listed}


def run_workload(desk: Desk, name: str) -> dict[str, Any]:
    """Run the workload, and return the values that the checker should find."""
    cli = desk.cli
    request = desk.request

    def wait(condition: Any) -> None:
        assert until(condition), "\n".join(f"{process}: {desk.log(process)}" for process in desk.running)

    def leave_open(*requests: tuple[str, str, dict[str, Any], str]) -> None:
        answers = desk.request_all("call:5", *requests)
        assert answers == [{"error": "CallTimeout"}] * len(requests), answers
        wait(lambda: {request[0] for request in requests} - {"graph/cut"} <= desk.questions().keys())

    def cancel_with_cleanup() -> None:
        leave_open(("tidy/main", "Job", {"id": "room"}, "room"))
        assert request("cancel", "tidy/main", token="room") is True
        wait(lambda: desk.questions().get("tidy/main", [None, None])[1] == {"tell": "room"})

    def asleep() -> bool:
        return bool(desk.epoch()) and not cli("agent", "list", "--kind", "guest", "--awake")["agents"]

    def verdicts() -> list[Any]:
        return list(cli("rules", "list")["rules"][0]["verdicts"])

    expected = tokens(desk) if name == "desk-keys.killed" else {}
    (desk.world / "hang").touch()
    answers = desk.request_all("call", *((guest, "Job", {"id": "hello"}, "") for guest in GUESTS))
    assert answers == [None] * len(GUESTS), (set(map(str, answers)), desk.log("p1"), desk.log("alone"))
    wait(asleep)
    for kind in desk.adapter_kinds:
        actual = request("call", f"{kind}/ann", "Say", f"{kind} 1", text=f"{kind}: hello")
        assert actual == f"{kind}: hello", actual
    assert not desk.adapter_kinds or request("call", "saver", text="Hi") == ["Hi", "Hello"]
    desk.epoch()
    desk.request_all("call", (GUESTS[0], "Job", {"id": "quit"}, ""), (GUESTS[1], "Job", {"id": "no timer"}, ""))
    assert request("call", "till/main", "Job", "gold", id="gold") == {"error": "TooDear", "limit": 7}
    request("cancel", "till/main", token="not yet")
    refunds = {kind: (f"{kind}/ann", "Say", {"text": f"{kind}: refund"}, f"{kind} 2") for kind in desk.adapter_kinds}
    leave_open(("planner/main", "Job", {"id": "trip"}, "trip"), *(refunds[kind] for kind in refunds if kind != "typed"))
    if desk.adapter_kinds:
        cancel_with_cleanup()
    wait(lambda: len(request("call", "clock/main")) == 2)
    wait(lambda: verdicts()[-1:] and verdicts()[-1]["state"] == "held")
    request("call", "till/main", "Job", id="debt")
    wait(asleep)
    savepoint = desk.epoch("--name", "golden")["epoch"]
    wait(lambda: cli("rules", "list")["rules"][0]["epoch"] >= savepoint)

    # After a kill, the following open turns and the running model request are in the log but in no epoch.
    cut = [["graph/cut", "cut"]] * (name == "desk-turn.killed")
    if desk.adapter_kinds:
        leave_open(
            refunds["typed"],
            ("plain/ann", "Say", {"text": "plain: hello"}, "plain"),
            *((agent, "Say", {"text": "cut: refund"}, "cut 2") for agent, _ in cut),
        )
        wait(lambda: not cut or "model cut: refund 1" in desk.effects)
    else:
        cancel_with_cleanup()
    request("call", "till/main", "Job", id="last")
    listed = cli("epoch", "list", "--named")["epochs"]
    expected |= {
        "durability": desk.durability,
        "savepoint": savepoint,
        "savepoints": {name: epoch["epoch"] for epoch in listed for name in epoch["names"]},
        "kept": sorted(epoch["epoch"] for epoch in listed),
        "incarnation": cli("status")["incarnation"],
        "verdicts": [{key: verdict[key] for key in ("state", "first", "says")} for verdict in verdicts()],
        "questions": desk.questions(),
        "history": history_of(desk),
        "till": request("call", "till/main"),
        "cut": cut,
        "bank": desk.effects,
    }
    if desk.coordinators:
        kinds = {"order", "refusal"} if "tokens" in expected else {"order"}
        wait(lambda: {entry["kind"] for entry in cli("audit")["entries"]} == kinds)
        entries = [epoch for epoch in cli("audit", "--limit", 1000)["entries"] if "/v1/epochs" not in epoch["what"]]
        expected["audit"] = [
            {key: entry[key] for key in ("kind", "at_ms", "name", "role", "what")} for entry in entries
        ]
    return expected


def record_fixture(target: Path, name: str) -> None:
    """Write the fixture `name` into the release's data folder `target`."""
    with tempfile.TemporaryDirectory(prefix="cleancut-") as temporary, contextlib.ExitStack() as stack:
        root = Path(temporary)
        folder = root / "desk"
        programs = find_postgresql()
        if name == "desk-postgresql.killed":
            assert programs is not None, "PostgreSQL is missing"
            (root / "log.url").write_text(stack.enter_context(temporary_database(programs)))
        # Run a copy, so that the checkout's path does not end up in the fixture.
        with Desk(folder, Path(shutil.copy(target / "desk.py", root)), "epoch" if "epoch" in name else "turn") as desk:
            prepare(desk, name)
            expected = run_workload(desk, name)
            desk.stop(signal.SIGKILL if name.endswith("killed") else signal.SIGTERM)
        assert desk.effects == expected["bank"]
        if name == "desk-postgresql.killed":
            assert programs is not None
            (root / "log.sql").write_text(dump_database(programs, (root / "log.url").read_text()))
        expected["states"] = states_of(desk, expected["savepoint"])
        assert "error" not in json.dumps(expected["states"]), expected["states"]
        for file in root.glob("p?/cleancut.json"):
            file.write_text(file.read_text().replace(str(root), "/data"))
        parts = [root / part for part in ("desk", "world", "p1", "p2", "log.sql") if (root / part).exists()]
        write_fixture(target, name, parts, expected)
        if name == "desk-turn.killed":
            run_checked("backup", root / "backup", "--dir", folder)
            del expected["incarnation"]
            write_fixture(target, "desk-backup", [root / "backup", root / "world"], expected)
