"""The ``--keep-*`` retention options of ``policy`` and ``store gc``, and their display."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

import click

from coordinator.cli.arguments.parameter_types import DURATION
from coordinator.cli.display.output import format_duration
from protocol.limits import KEPT_EPOCHS_MAX, KEPT_EPOCHS_MIN

_PERIODS: Final = {
    "hourly": "hours (24)",
    "daily": "days (7)",
    "weekly": "weeks",
    "monthly": "months",
    "yearly": "years",
}


def keep_options[F: Callable[..., Any]](command: F) -> F:
    """Add the options. They reach the command under the API's names."""
    count = click.IntRange(0, KEPT_EPOCHS_MAX)
    options = (
        click.option("--keep-last", type=count, help="Number of newest epochs to keep (100); at least two are kept."),
        *(
            click.option(f"--keep-{rule}", type=count, help=f"Keep the last epoch of each of this many {unit}; 0: off.")
            for rule, unit in _PERIODS.items()
        ),
        click.option(
            "--keep-within", "keep_within_ms", type=DURATION, help="Keep all epochs this close to the newest; 0s: off."
        ),
        click.option("--keep-all", is_flag=True, default=None, help="Remove no epoch, until another rule is set."),
    )
    for option in reversed(options):
        command = option(command)
    return command


def given_rules(options: Mapping[str, int | None]) -> dict[str, int]:
    """Return the retention options that were set, rejecting ``--keep-all`` combined with others."""
    given = {name: value for name, value in options.items() if value is not None}
    if "keep_all" in given and len(given) > 1:
        raise click.UsageError("--keep-all switches the other --keep rules off: specify one or the other")
    return given


def describe_retention(policy: Mapping[str, Any]) -> str:
    """Describe a policy's retention rules in one line."""
    if policy.get("keep_all", True):
        return "all epochs, so the store grows; `cleancut policy set --keep-last 100` bounds it"
    parts = [f"last {max(policy['keep_last'], KEPT_EPOCHS_MIN)}"]
    parts += [f"{policy[f'keep_{rule}']} {rule}" for rule in _PERIODS if policy[f"keep_{rule}"]]
    if within := policy["keep_within_ms"]:
        capped = within > KEPT_EPOCHS_MAX * policy["interval_ms"]
        parts.append(
            f"all within {format_duration(within)}" + (f" (but at most {KEPT_EPOCHS_MAX:,} epochs)" if capped else "")
        )
    return ", ".join([*parts, "savepoints"])
