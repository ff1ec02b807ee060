"""``cleancut policy show | set``: when epochs are taken, and what follows a crash. A change takes effect at once."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import click

from coordinator.cli.arguments.parameter_types import DURATION, SIZE, SettingKind
from coordinator.cli.arguments.retention import describe_retention, given_rules, keep_options
from coordinator.cli.arguments.settings import Session, pass_session
from coordinator.cli.commands.operations.cluster import policy_line
from coordinator.cli.display.output import format_duration, plural, print_json, print_pairs, say, size
from coordinator.cli.exits import Failure
from protocol.limits import CONCURRENT_EPOCHS_MAX
from protocol.settings import read_number

_PERCENT = SettingKind("percent", lambda name, value: read_number(name, str(value).replace("%", "")))
_SETTINGS_OF = {
    "event": ("output_wait_ms", "after_turns", "after_bytes"),
    "adaptive": ("overhead_percent", "min_interval_ms", "max_interval_ms"),
}


@click.group()
def policy() -> None:
    """Show or change when epochs are taken and which are retained."""


@policy.command()
@pass_session
def show(session: Session) -> None:
    """The policy as it is now, the interval that it has chosen, and why."""
    document = session.client.read("policy")
    if session.as_json:
        print_json(document)
        return
    chooses = isinstance(document, dict) and document.get("kind") in {"event", "adaptive"}
    _print(document, session.client.read("status").get("schedule") if chooses else None)


@policy.command(name="set")
@click.option(
    "--kind",
    type=click.Choice(["periodic", "event", "adaptive", "manual"]),
    help="Take epochs at a fixed interval, after enough work, within an overhead budget, or only on request.",
)
@click.option("--interval", type=DURATION, help="From the start of one epoch to the start of the next (10s).")
@click.option("--output-wait", type=DURATION, help="event: when an output has waited this long (200ms); 0s: off.")
@click.option(
    "--after-turns", type=click.IntRange(min=0), help="event: after this many turns at one participant (10000); 0: off."
)
@click.option(
    "--after-bytes", type=SIZE, help="event: after this many bytes of messages to one participant (64MiB); 0: off."
)
@click.option("--overhead", type=_PERCENT, help="adaptive: share of the time for which an epoch may be open (1%).")
@click.option("--min-interval", type=DURATION, help="adaptive: the shortest interval (1s).")
@click.option("--max-interval", type=DURATION, help="adaptive: the longest interval (5m).")
@click.option(
    "--pause", type=DURATION, help="At least this long between two epochs, unless a caller or a search waits (500ms)."
)
@click.option("--deadline", type=DURATION, help="An epoch that takes longer is aborted (1m).")
@click.option("--full-every", type=DURATION, help="Take a full epoch this often, such as 24h; 0s: never.")
@click.option(
    "--tolerable-failures", type=click.IntRange(min=0), help="Tolerated consecutive aborted epochs; 0: no limit."
)
@click.option(
    "--max-concurrent", type=click.IntRange(1, CONCURRENT_EPOCHS_MAX), help="Maximum number of concurrent epochs."
)
@click.option(
    "--recovery", type=click.Choice(["auto", "manual", "off"]), help="How to recover from a lost participant."
)
@click.option(
    "--silence-timeout", type=DURATION, help="Replace a participant or leading worker after this much silence (15s)."
)
@click.option(
    "--takeover-after", type=DURATION, help="Reassign a lost participant's agents after this long (30s); 0s: never."
)
@click.option(
    "--max-rollbacks", type=click.IntRange(min=0), help="Automatic rollbacks allowed per window; 0: no limit."
)
@click.option("--rollback-window", type=DURATION, help="The window for --max-rollbacks (10m).")
@click.option(
    "--fallback",
    type=click.Choice(["newest-good", "refuse"]),
    help="If the rollback epoch is damaged: use an older one, or wait for an operator.",
)
@click.option(
    "--durability",
    type=click.Choice(["epoch", "turn"]),
    help="After a crash, all roll back (epoch) or one resumes from its log (turn). Stop all participants first.",
)
@click.option(
    "--keep-history", type=DURATION, help="Keep the records of turns this long (30d); 0s: none, and delete all."
)
@click.option("--rebalance", type=click.Choice(["auto", "off"]), help="Move shards by load continuously (off).")
@keep_options
@pass_session
def set_policy(
    session: Session,
    *,
    kind: str | None,
    interval: int | None,
    output_wait: int | None,
    after_turns: int | None,
    after_bytes: int | None,
    overhead: float | None,
    min_interval: int | None,
    max_interval: int | None,
    pause: int | None,
    deadline: int | None,
    full_every: int | None,
    tolerable_failures: int | None,
    max_concurrent: int | None,
    recovery: str | None,
    silence_timeout: int | None,
    takeover_after: int | None,
    max_rollbacks: int | None,
    rollback_window: int | None,
    fallback: str | None,
    durability: str | None,
    keep_history: int | None,
    rebalance: str | None,
    **keep: int | None,
) -> None:
    """Change some settings. The others stay as they are.

    Without --kind, an option of `event` or `adaptive` also selects that kind.
    """
    changes = {
        "kind": kind,
        "interval_ms": interval,
        "output_wait_ms": output_wait,
        "after_turns": after_turns,
        "after_bytes": after_bytes,
        "overhead_percent": overhead,
        "min_interval_ms": min_interval,
        "max_interval_ms": max_interval,
        "pause_ms": pause,
        "deadline_ms": deadline,
        "full_every_ms": full_every,
        "tolerable_failures": tolerable_failures,
        "max_concurrent": max_concurrent,
        "recovery": recovery,
        "silence_timeout_ms": silence_timeout,
        "takeover_after_ms": takeover_after,
        "max_rollbacks": max_rollbacks,
        "rollback_window_ms": rollback_window,
        "fallback": fallback,
        "durability": durability,
        "keep_history_ms": keep_history,
        "rebalance": rebalance,
    }
    changes = {name: value for name, value in changes.items() if value is not None}
    rules = given_rules(keep)
    if (rules or changes) and changes.keys() <= {"keep_history_ms"} and session.home is not None:
        session.home.lead()
    changes |= rules
    if not changes:
        raise click.UsageError("nothing to change: name at least one of the options")
    implied_kinds = [name for name, settings in _SETTINGS_OF.items() if not changes.keys().isdisjoint(settings)]
    if kind is None and len(implied_kinds) > 1:
        raise click.UsageError("these are options of both event and adaptive: choose one with --kind")
    if kind is None and implied_kinds:
        changes["kind"] = implied_kinds[0]
    document = session.client.call("PUT", "policy", body=changes)
    if keep_history and session.offline_logs is None:
        # Participants receive the setting with the next epoch, and an idle cluster would not start one.
        with suppress(Failure):
            session.client.call("POST", "epochs", body={"reason": "history", "wait": True}, repeatable=False)
    if session.as_json:
        print_json(document)
        return
    say(f"policy is now: {policy_line(document)}")
    if rules:
        say(f"it keeps: {describe_retention(document)}")
    if full_every is not None:
        say(f"full epochs: {_full_epochs(full_every)}")
    if rebalance is not None:
        say(f"rebalance: {rebalance}")
    if keep_history is not None:
        say(f"history: {_history(keep_history)}")


def _full_epochs(every_ms: object) -> str:
    return f"every {format_duration(every_ms)}" if every_ms else "only on request"


def _history(keep_ms: Any) -> str:  # noqa: ANN401 - JSON
    if not keep_ms:
        return "off; `cleancut policy set --keep-history 30d` turns it on"
    return f"kept for {format_duration(keep_ms) if keep_ms % 86_400_000 else plural(keep_ms // 86_400_000, 'day')}"


def _timing(document: dict[str, Any], chosen: dict[str, Any] | None) -> list[tuple[str, object]]:
    get = document.get
    rows: list[tuple[str, object]] = [("interval", format_duration(get("interval_ms")))]
    if get("kind") == "event":
        rows += [
            ("outputs wait", format_duration(get("output_wait_ms")) if get("output_wait_ms") else "off"),
            ("after turns", get("after_turns") or "off"),
            ("after bytes", size(get("after_bytes")) if get("after_bytes") else "off"),
        ]
    elif get("kind") == "adaptive":
        rows = [
            ("overhead", f"{get('overhead_percent', 0):g} %"),
            ("interval", f"{format_duration(get('min_interval_ms'))} to {format_duration(get('max_interval_ms'))}"),
        ]
    if chosen is not None:
        rows.append(("chosen", f"{format_duration(chosen['interval_ms'])}: {chosen['why']}"))
        if chosen["idle"]:
            rows.append(("next epoch", "none until something changes: the newest one holds everything"))
    return rows


def _print(document: Any, chosen: dict[str, Any] | None) -> None:  # noqa: ANN401 - JSON
    get = document.get if isinstance(document, dict) else {}.get
    print_pairs(
        [
            ("kind", get("kind")),
            *_timing(document if isinstance(document, dict) else {}, chosen),
            ("pause", format_duration(get("pause_ms"))),
            ("deadline", format_duration(get("deadline_ms"))),
            ("full epochs", None if get("full_every_ms") is None else _full_epochs(get("full_every_ms"))),
            ("tolerable failures", get("tolerable_failures") or "no limit"),
            ("open at one time", get("max_concurrent")),
            ("keeps", None if get("keep_all") is None else describe_retention(document)),
            ("history", None if get("keep_history_ms") is None else _history(get("keep_history_ms"))),
            ("recovery", get("recovery")),
            ("silence timeout", format_duration(get("silence_timeout_ms"))),
            ("takeover after", format_duration(get("takeover_after_ms")) if get("takeover_after_ms") else "never"),
            ("rebalance", get("rebalance")),
            ("durability", get("durability")),
            ("damaged epoch", _fallback(get("fallback"))),
            ("rollbacks at most", _rollbacks(get("max_rollbacks"), get("rollback_window_ms"))),
        ]
    )


def _fallback(fallback: Any) -> str | None:  # noqa: ANN401 - JSON
    return {"newest-good": "back to an older one", "refuse": "an operator decides"}.get(fallback)


def _rollbacks(most: Any, window: Any) -> str:  # noqa: ANN401 - JSON
    return f"{most} in {format_duration(window)}" if most else "no limit"
