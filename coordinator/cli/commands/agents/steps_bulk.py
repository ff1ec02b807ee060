"""``cleancut steps settle`` with filters or several tokens: applies one decision to many steps, after a preview."""

from __future__ import annotations

import sys
import time
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import click

from coordinator.cli.arguments.id_prefixes import awaited_participants, pages_of
from coordinator.cli.display.output import field, items, listed, note, plural, print_json, print_table, say
from coordinator.cli.exits import Exit, Failure
from protocol.control.operator_requests import DIVERGED, IN_DOUBT

if TYPE_CHECKING:
    from coordinator.cli.arguments.settings import Session

SETTLE_SECONDS: Final = 25.0
"""Timeout for two round trips: finding the participant that has the step, and sending it the decision."""
_SECONDS_PER_STEP: Final = 0.05
"""Each decision asks a participant twice, and the leader allows 50 requests a second."""
_CONSEQUENCES: Final = {
    "did_not_happen": "Each call is made now. One that did take effect then happens twice.",
    "take_recorded": "Each CALL is skipped, and never happens. Its turn continues with the recorded result.",
    "result": "No call is made. Each turn continues with the given result.",
}


class Filter(NamedTuple):
    """The filter options. A step must pass all that are given."""

    tokens: frozenset[str] = frozenset()
    agent: str | None = None
    step: str | None = None
    task: str | None = None
    why: str | None = None
    left_over: bool = False

    def matches(self, row: dict[str, Any]) -> bool:
        """Whether a row of ``steps list`` passes."""
        if self.tokens and row["token"] not in self.tokens:
            return False
        patterns = (
            (self.agent, row["agent"]),
            (self.step, row["name"].partition(" (in step ")[0]),
            (self.task, row["task"] or ""),
        )
        if not all(pattern is None or fnmatchcase(text, pattern) for pattern, text in patterns):
            return False
        return (self.why or "") in row["why"] and (row["left_over"] or not self.left_over)

    def allows(self, decision: str, row: dict[str, Any]) -> bool:
        """Whether a decision applies to a row."""
        is_deliberate = self.left_over or len(self.tokens) == 1
        if decision == "take_recorded":
            if field(row, "unmatched") and not is_deliberate:
                return False  # the new call may be another action, which a broad filter must not skip by accident
            return bool(row["standing"] == DIVERGED) and field(row, "can_take_recorded") is not False
        if decision == "did_not_happen" and row["left_over"]:
            # The old step certainly happened, so a broad filter must not run its replacement by accident.
            return is_deliberate
        return bool(row["standing"] == IN_DOUBT)


def settle_matching(session: Session, wanted: Filter, body: dict[str, Any], *, check: bool, yes: bool) -> None:
    """List the matching steps, and settle exactly those unless this is a preview.

    Raises:
        Failure: The decision was not confirmed, a step was refused or not found, or a participant did not answer.
    """
    (decision,) = body
    pages = list(pages_of(session, "effects", {"in_doubt": 1}))
    matching = [row for page in pages for row in items(page, "effects") if wanted.matches(row)]
    rows = [row for row in reversed(matching) if wanted.allows(decision, row)]
    skipped = len(matching) - len(rows)
    silent = sorted({participant for page in pages for participant in awaited_participants(page)})
    if missing := sorted(wanted.tokens - {row["token"] for row in rows}):
        # The next command often settles all remaining steps the other way, so a named one must not be skipped.
        problem = f"nothing was settled: no step waits for this decision under {listed(missing)}"
        raise Failure(Exit.NOT_FOUND, problem, "see `cleancut steps list --in-doubt`", code="no-effect")
    if not session.as_json:
        _preview(rows, decision, skipped)

    settled: list[str] = []
    failed: dict[str, str] = {}
    if rows and not check:
        if not yes:
            _confirm(session, len(rows))
        # Without a prompt, this may be the repetition of the command that has allowed these calls.
        unseen = {row["token"]: "; ".join(called_again(row)) for row in rows if yes and field(row, "called_again")}
        settled, failed = settle_rows(session, [row for row in rows if row["token"] not in unseen], body)
        failed |= unseen

    if session.as_json:
        print_json({"effects": rows, "skipped": skipped, "settled": settled, "failed": failed, "unanswered": silent})
    elif check:
        say(f"would settle {plural(len(rows), 'step')}; nothing was changed")
    else:
        say(f"settled {plural(len(settled), 'step')}")
        for token, reason in failed.items():
            note(f"{token}: {reason}")
    if failed:
        problem = f"could not settle {plural(len(rows) - len(settled), 'step')}"
        raise Failure(Exit.FAILED, problem, "--check lists what is left", code="not-settled", shown=session.as_json)
    if silent:
        problem = f"{listed(silent)} did not answer, so more steps may match"
        hint = "repeat the command with --check when all participants are running"
        raise Failure(Exit.FAILED, problem, hint, code="unanswered", shown=session.as_json)


def called_again(row: Any) -> tuple[str, str]:  # noqa: ANN401 - JSON
    """The problem and the remedy, if a decision without a prompt meets a step that an earlier one has let run."""
    problem = f"step {row['token']} was called again after an earlier decision, and needs a new one"
    return problem, f"check the new call, then settle this token with --attempt {row['attempt']}"


def _preview(rows: list[dict[str, Any]], decision: str, skipped: int) -> None:
    if rows:
        cells = [(row["token"], row["agent"], row["task"], row["call"], row["why"]) for row in rows]
        print_table(("TOKEN", "AGENT", "TASK", "CALL", "WHY"), cells, spare=("TASK",))
        say(_CONSEQUENCES[decision])
    if skipped:
        note(f"skipped {plural(skipped, 'matching step')} to which this decision does not apply; see --help")


def _confirm(session: Session, count: int) -> None:
    interactive = not session.as_json and sys.stdin.isatty() and sys.stderr.isatty()
    if not (interactive and click.confirm(f"Settle {plural(count, 'step')}?", default=False, err=True)):
        raise Failure(Exit.REFUSED, "nothing was settled", "confirm with --yes", code="not-confirmed")


def settle_rows(session: Session, rows: list[dict[str, Any]], body: dict[str, Any]) -> tuple[list[str], dict[str, str]]:
    """Returns the settled tokens, and the error for each token that failed."""
    settled: list[str] = []
    failed: dict[str, str] = {}
    timeout = session.given.timeout or SETTLE_SECONDS
    for row in rows:
        next_at = time.monotonic() + _SECONDS_PER_STEP
        decision = {**body, "attempt": row["attempt"]} if field(row, "attempt") else body
        try:
            session.client.call("POST", "effects", row["token"], "settle", body=decision, timeout=timeout)
        except Failure as failure:
            failed[row["token"]] = failure.message
            if failure.exit not in {Exit.REFUSED, Exit.USAGE, Exit.NOT_FOUND}:
                break  # the cluster is unavailable, and each further step would wait for its own timeout
        else:
            settled.append(row["token"])
        time.sleep(max(0.0, next_at - time.monotonic()))
    return settled, failed
