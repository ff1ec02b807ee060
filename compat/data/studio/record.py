"""Records a new release's data fixtures by running its sample program `studio.py`.

They cover workspaces, undo, sleeping turns, declared schedules and database mode.
"""

import contextlib
import shutil
import signal
import tempfile
from pathlib import Path
from typing import Any

from compat.data.studio.driver import WAIT, Studio
from compat.support.fixtures import TEN_YEARS, write_fixture
from compat.support.postgres import dump_database, find_postgresql, temporary_database
from compat.support.waiting import until

FIXTURES = ("studio-folder.killed", "studio-database.killed")


def run_workload(studio: Studio) -> dict[str, Any]:
    """Run until the agents sleep, restart, and kill the program in mid-work. Return the expected values."""
    cli = studio.cli
    request = studio.request
    ann = {}

    def wait(condition: Any) -> None:
        assert until(condition), "\n".join(f"{process}: {studio.log(process)}" for process in studio.running)

    def start() -> None:
        studio.start_participants(*(("alone",) if studio.adapter_kinds else ("p1", "p2")))
        if not studio.adapter_kinds:
            wait(
                lambda: (
                    [participant["shards"].get("coder") for participant in cli("participants")["participants"]].count(
                        512
                    )
                    == 2
                )
            )

    def do(agent: str, *names: str) -> None:
        for name in names:
            actual = studio.job(agent, name)
            assert actual is None, actual
            if agent == "coder/ann":
                ann[name] = request("call", agent)

    def leave_open(kind: str, *names: str) -> None:
        studio.ingest(*((f"{kind}/{name}", "Job", {"id": name}, name) for name in names))

    def until_it_asks(agent: str) -> None:
        studio.say(agent, "pay", method="ingest")
        wait(lambda: agent in studio.questions())

    def awake() -> set[str]:
        studio.epoch()
        return {agent["agent"] for agent in cli("agent", "list", "--awake")["agents"]}

    start()
    cli("policy", "set", "--kind", "manual", "--pause", "0s", "--keep-last", 3, "--keep-history", TEN_YEARS)
    do("coder/ann", "build", "review")
    do("coder/bob", "b1", "b2")
    do("coder/eve", "e1")
    do("calendar/ann", "hello")
    assert request("undo", "coder/bob", token="undo b2", before="b2", **WAIT) == ["coder/bob"]
    assert "coder/twin" in request("copy", "coder/ann", to="coder/twin", before="review", timers=True)
    assert studio.job("claim/moon", "moon") == {"error": "Rejected"}
    leave_open("coder", "ask")
    leave_open("claim", "nap", "call")
    studio.ingest(("claim/nap", "Job", {"id": "behind"}, "behind"))
    for kind in studio.adapter_kinds:
        actual = studio.say(f"{kind}/ann", "look", "Show")
        assert actual == "look | 1 shown", actual
        until_it_asks(f"{kind}/bob")
        assert request("cancel", f"{kind}/bob", token=f"{kind}/bob pay") is True
        until_it_asks(f"{kind}/ann")
    leave_open("claim", *studio.claims[:-1])
    # The graph that runs inside a tool of sdk/ann may keep that agent awake.
    assert until(lambda: awake() <= {"clock/main", "sdk/ann"}), awake()
    studio.stop()

    (studio.world / "hang").touch()
    start()
    savepoint = studio.epoch("--name", "golden")["epoch"]
    seldom = studio.due("calendar/ann")["seldom"]
    cli("store", "gc")
    do("coder/ann", "tidy")
    do("coder/eve", "e2")
    assert request("undo", "coder/eve", before="e2", **WAIT) == ["coder/eve"]
    leave_open("coder", "cut")
    leave_open("claim", "hangs", studio.claims[-1])
    wait(
        lambda: (
            {"append hangs", "hold hangs"} <= set(studio.effects) and f"claim/{studio.claims[-1]}" in studio.questions()
        )
    )
    expected = {"questions": studio.questions(), "tasks": studio.tasks(), "incarnation": cli("status")["incarnation"]}
    studio.stop(signal.SIGKILL)
    assert studio.state("coder/ann")["notes"] == ["build", "review"], "an epoch has what only the log should have"
    assert len(set(studio.effects)) == len(studio.effects), "the machine is too busy: workers have replaced each other"
    return {"savepoint": savepoint, "seldom": seldom, "ann": ann, **expected, "bank": studio.effects}


def record_fixture(target: Path, name: str) -> None:
    """Write the fixture `name` into the release's data folder `target`."""
    with tempfile.TemporaryDirectory(prefix="cleancut-") as temporary, contextlib.ExitStack() as stack:
        root = Path(temporary)
        programs = find_postgresql()
        if "database" in name:
            assert programs is not None, "PostgreSQL is missing"
            (root / "database.url").write_text(stack.enter_context(temporary_database(programs)))
        # Run a copy, so that the checkout's path does not end up in the fixture.
        with Studio(root / "studio", Path(shutil.copy(target / "studio.py", root)), "turn") as studio:
            expected = run_workload(studio)
        if "database" in name:
            assert programs is not None
            (root / "database.sql").write_text(dump_database(programs, (root / "database.url").read_text()))
        # The workers' local folders are left out, as if their disks were lost.
        parts = [root / part for part in ("studio", "alone", "world", "database.sql") if (root / part).exists()]
        write_fixture(target, name, parts, expected)
