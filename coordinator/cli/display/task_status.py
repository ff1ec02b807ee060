"""Prints the JSON form of a `protocol.control.tasks.TaskStatus`: in full, or as the progress of a wait."""

# ruff: noqa: ANN401 - JSON

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, Final

from coordinator.cli.display.output import (
    format_duration,
    format_time,
    note,
    plural,
    print_pairs,
    print_table,
    safe,
    say,
)
from coordinator.cli.display.turns import usage, value

_ROWS_MAX: Final = 10
_ENDED: Final = ("failed", "cancelled")


def format_labels(labels: dict[str, str]) -> str:
    """``customer=ann, region=north``."""
    return ", ".join(f"{name}={text}" for name, text in labels.items())


def _total(counts: dict[str, int]) -> int:
    return sum(counts.values())


def _format_counts(counts: dict[str, int], unfinished: Iterable[dict[str, int]]) -> str:
    """Format the counts of one kind or of all. `unfinished` has the running and queued messages by substate."""
    shown = Counter({name: counts[name] for name in _ENDED})
    for substates in unfinished:
        shown.update(substates)
    shown["in timers"] = counts["timers"]
    others = (f"{count:,} {text}" for text, count in shown.items() if count)
    return ", ".join((f"{counts['done']:,} of {_total(counts):,} messages done", *others))


def progress_text(status: Any) -> str:
    """``1,200 of 2,001 messages done, 3 failed, 798 queued``. The total grows as turns send more."""
    progress = _format_counts(status["counts"], status["unfinished"].values())
    # These waits may need an operator, so whoever watches the progress must learn of them.
    blockers = [f"limit {wait['limit']} is paused" for wait in status["limits"] if wait["blocked_by"] == "paused"]
    if any(wait["kind"] == "retry" for wait in status.get("waits", ())):
        blockers.append("failed attempts are being retried")
    if blocked := _blockages(status):
        blockers.append(blocked[0])
    if status["unsettled"]:
        blockers.append("steps wait for `cleancut steps settle`")
    return "; ".join((progress, *blockers))


def _blockages(status: Any) -> list[str]:
    return [wait["what"] for wait in status.get("waits", ()) if wait["kind"] == "agent"]


def format_limit_wait(wait: Any) -> str:
    """``waits for limit model (rate): 3 steps, for up to 2.0 s``."""
    queued = f"{plural(wait['steps'], 'step')}, for up to {format_duration(wait['oldest_wait_ms'])}"
    return f"waits for limit {wait['limit']} ({wait['blocked_by']}): {queued if wait['steps'] else 'in its backlog'}"


def print_status(status: Any) -> None:
    """Print the state and totals, then what the task waits for and what has failed."""
    state = status["substate"]
    if status["by"]:
        if state == "done":
            state += f", despite a request by {status['by']}"
        else:
            state += f" by {status['by']}" if state == status["state"] else f", {status['state']} by {status['by']}"
    if status["state"] in {"failed", "cancelled"} and not status["finished"]:
        state += ", not finished yet"
    say(f"task {status['token']}: {state}")
    kinds = status.get("kinds", {})
    pairs = {
        "status": status.get("status"),
        "progress": progress_text(status),
        **{
            f"at {kind}": _format_counts(counts, [status["unfinished"].get(kind, {})])
            for kind, counts in kinds.items()
            if len(kinds) > 1
        },
        "labels": format_labels(status["labels"]),
        "started": status["began_ms"] and format_time(int(status["began_ms"])),
        "duration": status["began_ms"] and format_duration(max(0.1, status["duration_ms"])),
        "used": usage(status["usage"]),
        "not undone": ", ".join(f"{name} ({count:,})" for name, count in status.get("effect_counts", {}).items()),
    }
    print_pairs((name, text) for name, text in pairs.items() if text)
    for wait in status["limits"]:
        say(format_limit_wait(wait))
    waits = [
        (row["agent"], f"{row['kind']} {row['what']}", format_time(row["until_ms"]) if row["until_ms"] else "")
        for row in status.get("waits", ())
    ]
    _print_first(("WAITS AT", "FOR", "UNTIL"), waits, "task show")
    failures = [(row["agent"], row["type"], row["reason"]) for row in status["failures"]]
    _print_first(("FAILED AT", "MESSAGE", "REASON"), failures, "dead-letters list")
    failed = next((row["agent"] for row in status["failures"] if row.get("retryable", True)), None)
    if failed and status["state"] == "cancelled":
        note(
            "a failed message cleans up, and compensates its saga, only when it runs again: "
            f"`cleancut dead-letters retry --agent {failed}`, or `cleancut agent resume {failed}` if that has stopped"
        )
    questions = [(row["agent"], row["token"], value(row["question"])) for row in status["questions"]]
    _print_first(("ASKED BY", "TOKEN", "QUESTION"), questions, "questions list")
    steps = [(row["agent"], row["token"], f"{row['step']} ({row['cause']})") for row in status["unsettled"]]
    _print_first(("UNSETTLED AT", "TOKEN", "STEP"), steps, "steps list")
    effects = [(row["agent"], f"{row['name']} ({row['state']})", row["arguments"]) for row in status.get("effects", ())]
    heading = "NOT UNDONE AT" if status["finished"] else "DONE SO FAR AT"  # a saga may still compensate it
    _print_first((heading, "EFFECT", "ARGUMENTS"), effects, "task show")
    timers = [(row["agent"], row["type"], row["key"]) for row in status.get("deleted_timers", ())]
    _print_first(("TIMER DELETED AT", "MESSAGE", "KEY"), timers, "task show")
    for source in status["unanswered"]:
        note(f"cleancut: this may be incomplete: {source}")


def _print_first(headings: tuple[str, ...], rows: list[tuple[str, str, str]], command: str) -> None:
    if rows:
        say()
        print_table(headings, rows[:_ROWS_MAX])
    if len(rows) > _ROWS_MAX:
        note(f"there are more: `cleancut {command}`")


@contextmanager
def progress_display() -> Iterator[Callable[[Any], None]]:
    """Yield a function that shows a status on standard error: as a bar on a terminal, or as a line per change."""
    last_line = ""

    def print_change(status: Any) -> None:
        nonlocal last_line
        line = f"{status['substate']}: {progress_text(status)}"
        if line != last_line:
            note(line)
        last_line = line

    if not sys.stderr.isatty():
        yield print_change
        return
    from rich.console import Console
    from rich.progress import BarColumn, Progress, TextColumn

    columns = BarColumn(bar_width=20), TextColumn("{task.description}", markup=False)
    with Progress(*columns, console=Console(stderr=True), transient=True, auto_refresh=False) as progress:
        bar = progress.add_task("")

        def update_bar(status: Any) -> None:
            counts = status["counts"]
            ended = counts["done"] + counts["failed"] + counts["cancelled"]
            text = safe(f"{status['substate']}: {progress_text(status)}")
            progress.update(bar, completed=ended, total=_total(counts), description=text, refresh=True)

        yield update_bar
