"""``cleancut task cancel`` and ``retry`` for all tasks that match some filters."""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING, Any, Final

import click

from coordinator.cli.commands.agents.matching import confirm
from coordinator.cli.display.output import note, plural, print_json, say
from coordinator.cli.exits import Exit, Failure
from coordinator.cli.previews import Preview, seen_option, send_as_seen, send_confirmed, show
from protocol.limits import BULK_TASKS_SECONDS
from protocol.substates import ENDED_FILTERS, LIVE_FILTERS

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from coordinator.cli.arguments.settings import Session

STATES: Final = click.Choice(
    ("open", "running", "waiting", "paused", "failed", "cancelled", "undone", "done", *LIVE_FILTERS, *ENDED_FILTERS)
)
_OPTIONS: Final = (
    click.option("--label", "labels", multiple=True, metavar="NAME=VALUE", help="Tasks with this label. Repeatable."),
    click.option("--state", type=STATES, help="Tasks in this state."),
    click.option("--kind", metavar="KIND", help="Tasks that have reached an agent of this kind."),
    click.option("--prefix", metavar="TEXT", help="Tasks whose token starts with this text."),
    click.option("--dry-run", is_flag=True, help="Only list the tasks that would be affected."),
    click.option("--yes", is_flag=True, help="Do not ask for confirmation."),
    seen_option,
)


def bulk_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options that select tasks."""
    for option in reversed(_OPTIONS):
        command = option(command)
    return command


def read_labels(options: Iterable[str]) -> dict[str, str]:
    """Parse the values of ``--label``."""
    labels: dict[str, str] = {}
    for name, equals, value in (option.partition("=") for option in options):
        if not equals or labels.setdefault(name.lower(), value) != value:
            raise click.UsageError(f"--label {name}: specify one value for it, as in --label customer=ann")
    return labels


def selection_of(token: str | None, options: dict[str, Any]) -> dict[str, object] | None:
    """Return the body of a bulk request, or None if the command acts on one task."""
    filters: dict[str, object] = {}
    for name in ("state", "kind", "prefix"):
        if options[name] == "":
            raise click.UsageError(f"--{name} is empty")
        if options[name] is not None:
            filters[name] = options[name]
    if options["labels"]:
        filters["labels"] = read_labels(options["labels"])
    if bool(filters) == (token is not None):
        raise click.UsageError("give either a TOKEN, or some of --label, --state, --kind and --prefix")
    if token is not None and options["dry_run"]:
        return {"tokens": [token]}
    return filters or None


def act_on_many(
    session: Session,
    action: str,
    selection: dict[str, object],
    *,
    dry_run: bool,
    yes: bool,
    seen: Preview | None = None,
) -> None:
    """Preview, confirm and carry out a bulk action. `seen` is an earlier preview, which needs no confirmation."""

    def request(body: dict[str, Any]) -> Any:  # noqa: ANN401 - JSON
        timeout = session.given.timeout or BULK_TASKS_SECONDS
        return session.client.call("POST", "tasks", action, body=body, repeatable="dry_run" in body, timeout=timeout)

    if seen is not None and not dry_run:
        result = send_as_seen(lambda more: request(selection | more), seen)
    else:
        result = request(selection if yes and not dry_run else selection | {"dry_run": True})
    if not session.as_json:
        show([item for item in result["preview"] if item["kind"] != "timers"])
    is_cancel_preview = action == "cancel" and result["dry_run"]
    if is_cancel_preview and result["tasks"] and not session.as_json:
        _report_timers(result)
    reports_left_timers = action == "cancel" and "labels" in selection and not session.as_json
    if result["tasks"] and result["dry_run"] and not dry_run:
        if reports_left_timers:
            _report_left_timers(result)
        confirm(session, action, result["tasks"], "task")
        missed = result["unanswered"]
        # Only the previewed tasks, although more may match by now.
        shown = {"tokens": result["tasks"], "confirm": bool(selection.get("confirm"))}
        way_out = f"{action} these tasks, whatever they do until then"
        done = send_confirmed(lambda more: request(shown | more), result["preview"], way_out=way_out)
        result = done | {"matched": result["matched"], "skipped": result["skipped"] | done["skipped"]}
        result["unanswered"] += missed
        reports_left_timers = False
    extent = f"{len(result['tasks']):,} of {plural(result['matched'], 'matching task')}"
    if session.as_json:
        print_json(result)
    elif dry_run:
        for token in result["tasks"]:
            say(token)
        say(f"would {action} {extent}")
    elif action == "retry":
        say(f"retried {plural(result['retried'], 'message')} in {extent}")
    else:
        say(f"cancelled {extent}")
    if reports_left_timers:
        _report_left_timers(result)
    _report_incomplete(session, result)


def _report_timers(preview: dict[str, Any]) -> None:
    count = preview["timer_count"]
    if count is None:
        note("this would also delete any timers of these tasks; `cleancut timers list` shows all timers")
        return
    for timer in preview["timers"]:
        note(f"would delete the timer {_timer_name(timer)}")
    if rest := count - len(preview["timers"]):
        note(f"and {plural(rest, 'more timer')}")


def _report_left_timers(result: dict[str, Any]) -> None:
    count = result["left_timer_count"]
    if count is None:
        note("timers with task=True and schedules are not cancelled by label; `cleancut timers list` shows all timers")
        return
    for timer in result["left_timers"]:
        remedy = "only its agent can end it, with ctx.cancel_timer"
        if token := timer["task"]:
            remedy = f"`cleancut task cancel {'-- ' * token.startswith('-')}{shlex.quote(token)}` deletes it"
        note(f"{'would leave' if result['dry_run'] else 'left'} the timer {_timer_name(timer)}; {remedy}")
    if rest := count - len(result["left_timers"]):
        note(f"and {plural(rest, 'more timer')}")


def _timer_name(timer: dict[str, Any]) -> str:
    key = f" ({timer['key']})" if timer["key"] else ""
    return f"{timer['type']}{key} of {timer['agent']}"


def _report_incomplete(session: Session, result: dict[str, Any]) -> None:
    skipped = result["skipped"]
    if not session.as_json:
        for token, reason in sorted(skipped.items()):
            say(f"skipped {token}: {reason}")
    if missed := result["unanswered"]:
        problem = f"tasks may have been missed: {'; '.join(missed)}"
        raise Failure(Exit.FAILED, problem, "repeat the command", code="not-reached", shown=True)
    if skipped:
        problem = f"skipped {plural(len(skipped), 'task')} in which a workflow has acted on its error"
        remedy = "if those actions were harmless, such as a notice, repeat the command with --confirm"
        raise Failure(Exit.FAILED, problem, remedy, code="needs-confirmation", shown=True)
