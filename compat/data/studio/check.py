"""Checks that this checkout reads and resumes the data that a release stored with its program `studio.py`.

It covers workspaces, undo, sleeping turns, declared schedules and database mode.
`expected` is the fixture's JSON file, whose key `bank` lists the external effects up to the time of recording.
"""

import contextlib
import json
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import Any

from compat.data.studio.driver import WAIT, Studio
from compat.support.cli import cleancut, run_json
from compat.support.fixtures import extract_archive
from compat.support.postgres import find_postgresql, load_dump, temporary_database
from compat.support.report import Report
from compat.support.waiting import poll, until

CODERS = tuple(f"coder/{name}" for name in ("ann", "bob", "eve", "twin"))


def coder_state(*jobs: str, more: str = "") -> dict[str, Any]:
    """Return the state that a `coder` agent reports after these jobs."""
    plan = "".join(f"{job};" for job in jobs) + more
    return {
        "notes": list(jobs),
        "places": {job: position for position, job in enumerate(jobs, 1)},
        "files": {"plan.txt": plan},
    }


def check_offline(report: Report, studio: Studio, expected: dict[str, Any], label: str) -> None:
    """Check the store, the saved files and the tasks while no process runs."""
    checked = run_json("store", "check", "--offline", *studio.location)
    report.check(checked.get("ok"), f"{label}: store check", checked)
    actual = run_json("epoch", "verify", expected["savepoint"], "--offline", *studio.location)
    report.check(actual.get("ok") and actual["signature"] == "verified", f"{label}: verify the savepoint", actual)
    for extra, text in (((), "build;review;"), (("--before", "review"), "build;")):
        _, output, errors = cleancut(
            "files", "show", "coder/ann", "plan.txt", "--epoch", expected["savepoint"], *extra, *studio.location
        )
        report.equal(output or errors, text, f"{label}: files show {' '.join(extra)}")
    report.equal(studio.tasks(), expected["tasks"], f"{label}: tasks by their labels, while nothing runs")


def finish_turns(report: Report, studio: Studio, expected: dict[str, Any], label: str) -> None:
    """Check that the open turns complete, and that only the interrupted repeatable step runs twice."""
    equal = report.equal
    cli = studio.cli
    asked = poll(studio.questions, lambda questions: len(questions) >= len(expected["questions"]))
    equal(asked.items() ^ expected["questions"].items(), set(), f"{label}: the open questions and their tokens")
    in_doubt = until(lambda: cli("steps", "list", "--in-doubt", "--agent", "claim/hangs")["effects"])
    equal([step["name"] for step in in_doubt], ["book"], f"{label}: the step that may have happened is in doubt")
    for step in in_doubt:
        cli("steps", "settle", step["token"], "--result", "null")
    some = [*studio.claims[:: len(studio.claims) // 6], studio.claims[-1]]
    for agent in (*(f"claim/{name}" for name in some), *(asker for asker in asked if not asker[-1].isdigit())):
        actual = studio.request(
            "answer", agent, token=asked[agent], value=agent.startswith(studio.adapter_kinds) or "yes"
        )
        assert actual == "TAKEN", f"the answer for {agent}: {actual}"

    equal(
        [studio.job(f"claim/{name}", name) for name in some],
        [[name, "yes"] for name in some],
        f"{label}: turns that slept",
    )
    equal(studio.job("claim/call", "call"), ["call", "called", "yes"], f"{label}: a turn that slept in a call")
    equal(studio.job("claim/hangs", "hangs"), ["hangs"], f"{label}: a turn whose step is settled")
    equal(studio.request("cancel", "claim/nap", token="nap"), True, f"{label}: a turn in a long sleep is cancelled")
    equal(studio.job("claim/nap", "behind"), ["behind"], f"{label}: the message behind it")
    for name, extra in (("ask", "yes;"), ("cut", "hangs;")):
        studio.job(f"coder/{name}", name)
        equal(
            studio.request("call", f"coder/{name}"),
            coder_state(name, more=extra),
            f"{label}: the files of the open turn {name}",
        )

    done = ["append hangs", "append yes", "hold behind"]
    for agent in (f"{kind}/ann" for kind in studio.adapter_kinds):
        reply = "Well: ['noted', 'It is paid.']"
        equal(studio.say(agent, "pay"), reply, f"{label}: a run inside a tool of {agent}")
        lines = [[role, tool or text] for role, text, tool in studio.request("call", agent, "History")]
        calls = [[role, tool] for tool in ("note", "ask_clerk") for role in ("call", "result")]
        transcript = [["assistant", "look | 1 shown"], ["user", f"{agent}: pay"], *calls, ["assistant", reply]]
        equal(lines[1:], transcript, f"{label}: the transcript of {agent}")
        equal(
            (studio.folder.with_name("alone") / agent / "plan.txt").read_text(),
            f"{agent};",
            f"{label}: the files of {agent}",
        )
        done += [f"pay {agent}", f"clerk {agent} 1", f"model {agent}: pay 2"]
    equal(
        sorted((Counter(studio.effects) - Counter(expected["bank"])).elements()),
        sorted(done),
        f"{label}: what was done since",
    )


def check_undo(report: Report, studio: Studio, expected: dict[str, Any], label: str) -> None:
    """Check undo, redo and copy against the undo points that the release stored."""
    equal = report.equal
    request = studio.request
    for agent, jobs in (("coder/bob", ("b1", "b2")), ("coder/eve", ("e1", "e2"))):
        equal(
            [request("redo", agent, **WAIT), request("call", agent)],
            [[agent], coder_state(*jobs)],
            f"{label}: redo at {agent}",
        )
    request("undo", "coder/bob", token="undo b2", before="b2", **WAIT)
    equal(request("call", "coder/bob"), coder_state("b1", "b2"), f"{label}: a repeated undo is deduplicated")
    copied = request("copy", "coder/ann", to="coder/new", before="tidy", timers=True)
    report.check("coder/new" in copied, f"{label}: the copy is accepted", copied)
    equal(request("call", "coder/new"), expected["ann"]["review"], f"{label}: a copy from before an old input")
    equal(
        request("undo", "coder/ann", before="review", **WAIT), ["coder/ann", "reviewer/ann"], f"{label}: who is undone"
    )
    actual = [*studio.read_states("coder/ann", "reviewer/ann").values(), list(studio.due("coder/ann"))]
    equal(actual, [expected["ann"]["build"], [], ["build"]], f"{label}: fields, files and timers after an undo")
    request("redo", "coder/ann", **WAIT)
    equal(
        list(studio.read_states("coder/ann", "reviewer/ann").values()),
        [expected["ann"]["tidy"], ["review"]],
        f"{label}: and after its redo",
    )
    for kind in studio.adapter_kinds:
        equal(
            studio.say(f"{kind}/bob", "and?"),
            "pay | and? | 0 shown",
            f"{label}: {kind}/bob continues after a stopped turn",
        )
        agent = f"{kind}/ann"
        request("undo", agent, before=f"{agent} pay", **WAIT)
        equal(
            studio.say(agent, "and?"), "look | and? | 1 shown", f"{label}: the model's input for {agent} after an undo"
        )


def check_restart(report: Report, studio: Studio, expected: dict[str, Any], label: str, *, gap: bool) -> None:
    """Restart with one worker and finish the work. In database mode, a second worker then joins."""
    equal = report.equal
    cli = studio.cli
    (studio.world / "hang").unlink()
    studio.start_participants("alone" if studio.adapter_kinds else "p1")
    # A read may fail while the agents of the lost workers are being taken over.
    actual = poll(
        lambda: studio.read_states(*CODERS), lambda states: not any("error" in state for state in states.values())
    )
    expected_states = (expected["ann"]["tidy"], coder_state("b1"), coder_state("e1"), expected["ann"]["build"])
    for agent, state in zip(CODERS, expected_states, strict=True):
        equal(actual[agent], state, f"{label}: fields and files of {agent}")
    status = cli("status")
    gaps = [alert["gap"] for alert in status["alerts"]["listed"] if alert["kind"] == "gap"]
    if not gap:
        equal(
            (status["incarnation"], gaps), (expected["incarnation"], []), f"{label}: no rollback, and there is no gap"
        )
    for name in gaps:
        cli("steps", "close-gap", name)
    finish_turns(report, studio, expected, label)
    check_undo(report, studio, expected, label)

    before = studio.request("call", "clock/main")
    fired = until(lambda: studio.request("call", "clock/main")["often"] > before["often"])
    report.check(fired and list(before) == ["often"], f"{label}: a declared schedule continues", before)
    due = studio.due("calendar/ann")
    # The time since recording may count as downtime or as a clock change. Both are acceptable.
    on_time = abs(due["seldom"] - expected["seldom"]) / 1000 < 60 + abs(time.time() - expected["made_at"])
    report.check(
        on_time and len(due) == 1,
        f"{label}: a sleeping agent's declared schedule keeps its time, {expected['seldom']}",
        due,
    )

    cli("store", "gc", "--thorough")
    if not studio.adapter_kinds:
        actual = studio.read_states(*CODERS)
        studio.start_participants("p2")
        until(
            lambda: (
                [participant["shards"].get("coder") for participant in cli("participants")["participants"]].count(512)
                == 2
            )
        )
        equal(studio.read_states(*CODERS), actual, f"{label}: with a second worker")
    equal(cli("store", "check")["ok"], True, f"{label}: the store is intact at the end")


def check_fixture(report: Report, data: Path, name: str) -> None:
    """Check one fixture. A database dump is checked both as an in-place upgrade and as a restored backup."""
    _check_scenario(report, data, name, "in place")
    if "database" in name:
        _check_scenario(report, data, name, "recovered")


def _check_scenario(report: Report, data: Path, name: str, scenario: str) -> None:
    label = f"{data.name}/{name}, {scenario}"
    expected = json.loads((data / f"{name}.json").read_text())
    with tempfile.TemporaryDirectory(prefix="compat-") as temporary, contextlib.ExitStack() as stack:
        root = Path(temporary)
        # Without extended attributes, Cleancut restores the folders from the agents' state.
        extract_archive(data / f"{name}.tar.xz", root)
        if (dump := root / "database.sql").exists():
            if (programs := find_postgresql()) is None:
                report.skip(label, "install PostgreSQL; there is no initdb on PATH or in /usr/lib/postgresql")
                return
            (root / "database.url").write_text(url := stack.enter_context(temporary_database(programs)))
            load_dump(url, dump, in_place=scenario == "in place")
        studio = stack.enter_context(Studio(root / "studio", data / "studio.py", "turn"))
        try:
            if scenario == "recovered":
                studio.cli("recover")
            check_offline(report, studio, expected, label)
            check_restart(report, studio, expected, label, gap=scenario == "recovered")
        except Exception as error:
            logs = "\n".join(f"{process}: {studio.log(process)[-600:]}" for process in studio.running)
            report.fail(f"{label}: {type(error).__name__}", f"{error}\n{logs}")
