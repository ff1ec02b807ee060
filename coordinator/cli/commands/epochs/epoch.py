"""``cleancut epoch list | show | trigger | abort | pin | unpin | restore | fork | why | verify | state``.

`verify` and `state` also work on a store alone, without any coordinator (`coordinator.cli.sources.offline`).
"""

from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from coordinator.cli.arguments.by_time import by_time
from coordinator.cli.arguments.command_line import command_with, with_connection_flags
from coordinator.cli.arguments.parameter_types import AGENT, EPOCH, EPOCH_OR_START, RENAME, SAVEPOINT, read_at
from coordinator.cli.arguments.settings import Session, epoch_before, pass_session
from coordinator.cli.commands.epochs.diff import diff
from coordinator.cli.commands.epochs.export import export
from coordinator.cli.commands.epochs.import_epoch import import_epoch
from coordinator.cli.commands.epochs.messages import messages
from coordinator.cli.commands.epochs.savepoints import give_name, number_of, pin, require_unused_name, unpin
from coordinator.cli.commands.epochs.total import total
from coordinator.cli.display.agent_state import ENTRIES_SHOWN, print_agents, print_state
from coordinator.cli.display.output import (
    field,
    format_duration,
    format_time,
    items,
    listed,
    note,
    plural,
    print_json,
    print_pairs,
    print_table,
    say,
    size,
)
from coordinator.cli.display.sources import print_positions
from coordinator.cli.exits import Exit, Failure, unsaved_edits
from coordinator.cli.previews import Preview, seen_option
from coordinator.cli.sources.damage import report_damage
from coordinator.cli.sources.stored_epoch import UNDONE, open_epoch, reads_a_store, warn_if_undone

if TYPE_CHECKING:
    from collections.abc import Callable

    from protocol.ids import AgentId

TRIGGER_SECONDS = 160.0
"""Covers the wait before an epoch starts, its default deadline, and a leader election."""
WAITING_SHOWN_MAX = 20
"""Waiting agents that `why` lists."""
STATE_SECONDS = 120.0
"""Request timeout, long enough to decode millions of keys."""
VERIFY_SECONDS = 600.0
"""A deep check reads every chunk of the epoch."""


@click.group()
def epoch() -> None:
    """Inspect, trigger, abort, pin, verify and restore epochs.

    EPOCH is a number, `latest` for the newest committed one, or the name of a savepoint (`pin`).
    """


epoch.add_command(diff)
epoch.add_command(export)
epoch.add_command(import_epoch)
epoch.add_command(messages)
epoch.add_command(pin)
epoch.add_command(total)
epoch.add_command(unpin)


@epoch.command(name="list")
@click.option("--limit", type=click.IntRange(1, 1000), default=20, show_default=True, help="Maximum number of rows.")
@click.option("--before", type=click.IntRange(min=1), help="Only epochs older than this one.")
@click.option("--at", metavar="TIME", help='Begin with the newest epoch before "14:01" or "2h ago".')
@click.option("--named", is_flag=True, help="Only savepoints.")
@pass_session
def list_epochs(session: Session, *, limit: int, before: int | None, at: str | None, named: bool) -> None:
    """Epochs, newest first: open, committed and aborted ones."""
    if at is not None:
        after = epoch_before(session, read_at(at), {}) + 1
        before = min(after, before or after)
    query: dict[str, object] = {"limit": limit, "before": before, "named": 1 if named else None}
    document = session.epochs.read("epochs", query=query)
    if session.as_json:
        print_json(document)
        return
    rows = items(document, "epochs")
    if not rows:
        say(("no savepoints" if named else "no epochs") + ("" if before is None else f" before {before}"))
        return
    print_table(
        ("EPOCH", "STATE", "STARTED", "TOOK", "MEMBERS", "STATE SIZE", "NEW", "IN-FLIGHT", "SAVEPOINT", "WHY"),
        [
            (
                field(row, "epoch"),
                "undone" if field(row, "undone") and not field(row, "abort") else field(row, "state"),
                format_time(field(row, "started_at_ms")),
                format_duration(field(row, "duration_ms")),
                _reported(row),
                size(field(row, "state_bytes")),
                size(field(row, "new_bytes")),
                field(row, "in_flight"),
                listed(field(row, "names")),
                f"{field(row, 'reason')}; aborted: {abort_line(row)}" if field(row, "abort") else field(row, "reason"),
            )
            for row in rows
        ],
        numbers=("EPOCH", "TOOK", "MEMBERS", "STATE SIZE", "NEW", "IN-FLIGHT"),
        spare=("IN-FLIGHT", "NEW", "MEMBERS", "STATE SIZE"),
        without=session.hidden_fields,
    )
    if field(document, "more"):
        say(f"older ones: {command_with(before=field(rows[-1], 'epoch'))}")


@epoch.command()
@click.argument("number", type=EPOCH, metavar="EPOCH")
@click.option(
    "--svg", is_flag=False, flag_value="-", metavar="[FILE]", help="Draw the cut into FILE, or to standard output."
)
@reads_a_store
@pass_session
def show(session: Session, *, number: int | str, svg: str | None, store: str | None, cluster: str | None) -> None:
    """Show the details of one epoch.

    --svg reads a committed epoch from the store, and draws its participants and the messages that cross the cut.
    """
    if svg is not None:
        _draw(session, number, svg, store, cluster)
        return
    if store or cluster:
        raise click.UsageError("--store and --cluster are for --svg")
    document = session.epochs.read("epochs", number)
    if positions := _source_positions(session, document):
        document["sources"] = positions
    if session.as_json:
        print_json(document)
        return
    print_pairs(
        [
            ("epoch", field(document, "epoch")),
            ("savepoint", listed(field(document, "names")) or None),
            ("state", field(document, "state")),
            (
                "undone",
                "by a rollback: the current state does not descend from it" if field(document, "undone") else None,
            ),
            ("removed", "by retention: it cannot be restored" if field(document, "retired") else None),
            ("started because", field(document, "reason")),
            ("started", format_time(field(document, "started_at_ms"))),
            ("ended", format_time(field(document, "ended_at_ms")) or None),
            ("took", format_duration(field(document, "duration_ms")) or None),
            ("term", listed(field(document, "terms")) or field(document, "term")),
            ("incarnation", field(document, "incarnation")),
            ("topology", field(document, "topology")),
            ("state size", size(field(document, "state_bytes")) or None),
            ("newly written", size(field(document, "new_bytes")) or None),
            ("in-flight", _messages(field(document, "in_flight"))),
            ("manifest", field(document, "manifest")),
            ("aborted", abort_line(document) or None),
        ],
        session.hidden_fields,
    )
    members = field(document, "members")
    if isinstance(members, dict) and members:
        say()
        print_table(
            ("MEMBER", "SESSION", "PHASE", "REPORTED AFTER", "STATE SIZE", "NEW", "IN-FLIGHT", "TIMINGS"),
            [
                (
                    name,
                    field(member, "session"),
                    field(member, "phase"),
                    format_duration(field(member, "reported_ms")),
                    size(field(member, "state_bytes")),
                    size(field(member, "new_bytes")),
                    field(member, "in_flight"),
                    _timings(field(member, "timings")),
                )
                for name, member in sorted(members.items())
            ],
            numbers=("SESSION", "REPORTED AFTER", "STATE SIZE", "NEW", "IN-FLIGHT"),
            without=session.hidden_fields,
        )
    if positions:
        say()
        print_positions(positions)


def _source_positions(session: Session, document: object) -> list[dict[str, Any]]:
    """Read an epoch's positions from the store. The rest of `show` must work while that is down."""
    if field(document, "state") != "committed" or field(document, "retired"):
        return []
    try:
        return items(session.epochs.call("GET", "epochs", field(document, "epoch"), "sources"), "sources")
    except Failure as failure:
        note(f"cleancut: cannot read the positions of sources, if there are any: {failure.message}")
        return []


def _draw(session: Session, number: int | str, file: str, store: str | None, cluster: str | None) -> None:
    from coordinator.cli.display.cut_diagram import draw_cut

    if file == "-" and session.as_json:
        raise click.UsageError("with --json, --svg needs a FILE")
    reader = open_epoch(session, session.open_store(store, cluster), number, store)
    diagram = draw_cut(reader).encode()
    if file == "-":
        click.echo(diagram, nl=False)
        return
    try:
        Path(file).write_bytes(diagram)
    except OSError as error:
        raise Failure(Exit.USAGE, f"cannot write {file}: {error.strerror}", "name another file with --svg") from None
    if session.as_json:
        print_json({"epoch": reader.epoch, "file": file})
    else:
        say(f"epoch {reader.epoch} is drawn in {file}")


def _start(session: Session, reason: str, *, wait: bool, full: bool) -> Any:  # noqa: ANN401 - JSON
    """Request an epoch, retrying during the minimum pause between epochs, which may outlast one request."""
    started = time.monotonic()
    limit = session.given.timeout
    notified = False
    body: dict[str, object] = {"reason": reason, "wait": wait}
    if full:
        body["full"] = True
    while True:
        remaining = TRIGGER_SECONDS if limit is None else limit - (time.monotonic() - started)
        try:
            return session.client.call("POST", "epochs", body=body, repeatable=False, timeout=remaining)
        except Failure as failure:
            if failure.code != "too-soon" or (limit is not None and time.monotonic() - started + 1 > limit):
                raise
            if not notified:
                note(f"cleancut: waiting: {failure.message}")
            notified = True


@epoch.command()
@click.option("--reason", default="manual", show_default=True, help="Reason, recorded with the epoch.")
@click.option("--wait/--no-wait", default=True, show_default=True, help="Wait until it commits or aborts.")
@click.option("--name", type=SAVEPOINT, help="Make it a savepoint of this name, once it is committed.")
@click.option("--full", is_flag=True, help="Write all state again, and refer to no older object.")
@pass_session
def trigger(session: Session, *, reason: str, wait: bool, full: bool, name: str | None) -> None:
    """Start an epoch as soon as any open epoch and the pause after it have ended."""
    if name is not None:
        if not wait:
            raise click.UsageError("--name cannot be combined with --no-wait: only a committed epoch can be named")
        require_unused_name(session, name)
    document = _start(session, reason, wait=wait, full=full)
    for warning in items(document, "warnings"):
        note(f"warning: {warning}")
    aborted = field(document, "state") == "aborted"
    number = field(document, "epoch")
    if name is not None and field(document, "state") == "committed":
        try:
            give_name(session, number, name)
        except Failure as failure:
            problem = f"epoch {number} is committed, and has no name: {failure.message}"
            hint = failure.hint or f"`cleancut epoch pin {number} NAME`"
            raise Failure(failure.exit, problem, hint, code=failure.code) from None
        document["names"] = [name]
    if session.as_json:
        print_json(document)
    if aborted:
        raise Failure(
            Exit.FAILED,
            f"epoch {number} was aborted: {abort_line(document)}",
            f"see `cleancut epoch why {number}`",
            code="epoch-aborted",
            shown=session.as_json,
        )
    if not session.as_json:
        if field(document, "state") == "committed":
            saved = "" if name is None else f"; it is savepoint {name}, and is kept"
            kind = "full epoch" if full else "epoch"
            say(f"{kind} {number} committed in {format_duration(field(document, 'duration_ms'))}{saved}")
        else:
            say(f"epoch {number} {field(document, 'state') or 'started'}")
    if field(document, "incomplete"):
        raise unsaved_edits(number)


@epoch.command()
@click.argument("number", type=EPOCH, metavar="EPOCH")
@click.option("--reason", default="operator", show_default=True, help="Reason, recorded with the epoch.")
@pass_session
def abort(session: Session, *, number: int | str, reason: str) -> None:
    """Abort an open epoch. A sealed epoch can be aborted only while its commit is blocked."""
    if not isinstance(number, int):
        raise click.UsageError("`latest` and savepoints are committed epochs; specify the number of an open one")
    document = session.client.call("POST", "epochs", number, "abort", body={"reason": reason})
    if session.as_json:
        print_json(document)
        return
    say(f"epoch {number} is aborted")


def offline_options(function: Callable[..., None]) -> Callable[..., None]:
    """The options of commands that also work without a coordinator."""
    function = click.option(
        "--offline", is_flag=True, help="Read the store of --dir, CLEANCUT_DIR or CLEANCUT_STORE; ask no coordinator."
    )(function)
    function = click.option("--cluster", help="Cluster name, if the store has several.")(function)
    return click.option("--store", help="Store folder or URL; asks no coordinator.")(function)


@epoch.command(short_help="Roll the cluster back to an epoch.")
@click.argument("number", type=EPOCH_OR_START, metavar="EPOCH")
@click.option("--reason", default="operator", show_default=True, help="Reason, recorded with the incarnation.")
@click.option("--wait/--no-wait", default=True, show_default=True, help="Wait until all agents are running again.")
@click.option("--yes", is_flag=True, help="Skip the confirmation. Required without a terminal.")
@click.option("--check", is_flag=True, help="Preview the effect on every agent, and change nothing.")
@click.option(
    "--map",
    "renames",
    type=RENAME,
    multiple=True,
    metavar="OLD=NEW",
    help="Restore agent OLD as NEW (both kind/name), with its in-flight messages. May be repeated.",
)
@click.option("--allow-unclaimed", is_flag=True, help="Discard agents that no participant can host.")
@click.option(
    "--leave-out",
    multiple=True,
    metavar="TOKEN",
    help="Do not handle this later input again. May be repeated. "
    "An agent whose side effects it has made then waits for `cleancut turns accept`.",
)
@click.option("--leave-out-all", is_flag=True, help="Skip all input that arrived after the epoch.")
@click.option("--keep-newer", is_flag=True, help="With --leave-out-all: handle input that arrives after the preview.")
@seen_option
@click.option("--allow-reordering", is_flag=True, help="Accept that an agent gets its input in another order.")
@click.option("--allow-lost-cancellations", is_flag=True, help="Accept that cancelled tasks may run again.")
@click.option("--app", multiple=True, metavar="MODULE:AGENTS", help="Code to import for an offline --check.")
@offline_options
@pass_session
def restore(
    session: Session,
    *,
    number: int | str,
    reason: str,
    wait: bool,
    yes: bool,
    check: bool,
    renames: tuple[tuple[str, str], ...],
    allow_unclaimed: bool,
    leave_out: tuple[str, ...],
    leave_out_all: bool,
    keep_newer: bool,
    seen: Preview | None,
    allow_reordering: bool,
    allow_lost_cancellations: bool,
    app: tuple[str, ...],
    store: str | None,
    cluster: str | None,
    offline: bool,
) -> None:
    """Roll the cluster back to an epoch, including all agents and in-flight messages.

    EPOCH is a number, a savepoint name, `latest` (the target of the next automatic rollback), or `start`. All later
    work is undone. Outputs and steps that reached external systems remain: they are listed first, and are not repeated.
    Later input is handled again unless you leave it out. A stopped program in folder mode rolls back at its next start.

    \b
    Preview, then restore:
      cleancut epoch restore 41 --check
      cleancut epoch restore 41
    Without the input that did the harm:
      cleancut epoch restore 41 --leave-out m7
    The agents of a host that was renamed, one by one:
      cleancut epoch restore latest --map worker/old=worker/new --yes
    """  # noqa: D301 - click needs a literal backspace
    from protocol.errors import LimitExceeded
    from protocol.restore.leaving_out import InputExclusion

    try:
        choice = InputExclusion.of(
            {
                "leave_out": [*leave_out],
                "leave_out_all": leave_out_all,
                "allow_reordering": allow_reordering,
                "allow_lost_cancellations": allow_lost_cancellations,
            }
        )
    except LimitExceeded as error:
        raise click.UsageError(str(error)) from None
    if keep_newer and not leave_out_all:
        raise click.UsageError("--keep-newer needs --leave-out-all")
    if choice and (store or offline):
        raise click.UsageError("a store does not have the later input: pass --dir instead of --store or --offline")
    mapped = dict(renames)
    if len(mapped) < len(renames):
        raise click.UsageError("--map names an agent twice")
    if mapped and number == "start":
        raise click.UsageError("--map is for epochs: `start` has no saved agents to rename")
    if check:
        from coordinator.cli.commands.epochs import restore_check

        restore_check.check(
            session,
            number,
            app=app,
            store=store,
            cluster=cluster,
            offline=offline,
            allow_unclaimed=allow_unclaimed,
            renames=mapped,
            choice=choice,
        )
        return
    if app or store or cluster or offline:
        raise click.UsageError("--app, --store, --cluster and --offline are for --check")
    from coordinator.cli.commands.epochs import restore as restoring

    restoring.restore(
        session,
        restoring.RestoreOptions(
            number=number,
            reason=reason,
            renames=mapped,
            allow_unclaimed=allow_unclaimed,
            wait=wait,
            yes=yes,
            choice=choice,
            keep_newer=keep_newer,
            seen=seen,
        ),
    )


@epoch.command(short_help="Create a new cluster from an epoch.")
@click.argument("number", type=EPOCH, metavar="EPOCH")
@click.option("--cluster", metavar="NEW", help="The fork's name.")
@click.option("--store", metavar="STORE", help="The fork's store. It may share the original's, under its own prefix.")
@click.option(
    "--fork-secret-file", type=click.Path(path_type=Path), help="The fork's secret; made if missing [./NEW.secret]."
)
@click.option(
    "--into", type=click.Path(path_type=Path), help="A new folder for one program, or a folder from `keys init`."
)
@click.option("--from-store", metavar="STORE", help="The original's store, if neither --dir nor CLEANCUT_DIR names it.")
@click.option("--from-cluster", metavar="NAME", help="The original cluster's name, if its store has several.")
@click.option(
    "--do-repeatable",
    is_flag=True,
    help="Run steps with repeatable=True, such as model calls. Tools are not confined to the fork.",
)
@pass_session
def fork(
    session: Session,
    *,
    number: int | str,
    cluster: str | None,
    store: str | None,
    fork_secret_file: Path | None,
    into: Path | None,
    from_store: str | None,
    from_cluster: str | None,
    do_repeatable: bool,
) -> None:
    """Create a new cluster from an epoch, with its own name, secret and incarnations.

    --dir names the original, which is only read. A coordinator is asked only if EPOCH is a savepoint's name.
    Participants of the fork do no steps outside (dry-run): a step that had ended before the epoch keeps its result. A
    later one raises DryRun, unless the fork shares the original's effect ledger and finds it there. Outputs are written
    to local files and not to sinks. Savepoints are not copied.

    \b
    Beside the original, in the same store:
      cleancut keys init ./try --cluster shop-try --store /srv/store --coordinators c1=127.0.0.1:7600:7700
      cleancut epoch fork latest --dir ./shop --into ./try
      cleancut coordinator --config ./try/c1.toml
    """  # noqa: D301 - click needs a literal backspace
    from coordinator.cli.commands.epochs import fork as forking

    if into is not None and not (store or fork_secret_file or into.is_file() or any(into.glob("*"))):
        forking.create_folder(session, session.open_store(from_store, from_cluster), number, into, cluster)
    target = forking.resolve_target(cluster, store, fork_secret_file, into)
    forking.fork(session, number, target, from_store=from_store, from_cluster=from_cluster, do_repeatable=do_repeatable)


@epoch.command(short_help="Explain what an epoch waited for.")
@click.argument("number", type=EPOCH, metavar="EPOCH")
@pass_session
def why(session: Session, *, number: int | str) -> None:
    """Explain what a committed, aborted or open epoch waited for.

    Here `latest` is the newest epoch that has ended, whether it committed or aborted.
    """
    if number == "latest":
        recent = items(session.epochs.read("epochs"), "epochs")
        ended = (field(row, "epoch") for row in recent if field(row, "state") in {"committed", "aborted"})
        number = next(ended, number)
    document = session.epochs.read("epochs", number, "why")
    if session.as_json:
        print_json(document)
        return
    for sentence in items(document, "sentences"):
        say(sentence)
    if not session.epochs.uses_store:
        _print_waiting(session)
    phases = items(document, "phases")
    if phases:
        say()
        print_table(
            ("PARTICIPANT", "PHASE", "CHANNEL", "TOOK"),
            [
                (
                    field(phase, "participant") or "(leader)",
                    field(phase, "phase"),
                    field(phase, "channel"),
                    format_duration(field(phase, "ms")),
                )
                for phase in phases
            ],
            numbers=("TOOK",),
        )


def _print_waiting(session: Session) -> None:
    """List agents that are waiting for a decision. They never block an epoch, but operators look here first."""
    try:
        waiting = field(session.client.get("status"), "waiting")
        if not field(waiting, "count"):
            return
        rows = items(session.client.get("effects", query={"in_doubt": 1, "limit": WAITING_SHOWN_MAX}), "effects")
    except Failure:
        return  # the epoch's own sentences are printed already
    stuck = [row for row in rows if field(row, "waits")]
    if stuck:
        say(
            with_connection_flags(
                "These agents need a decision, but do not block epochs (`cleancut steps list --in-doubt`):"
            )
        )
    for row in stuck:
        say(f"  {field(row, 'why')}")


@epoch.command(short_help="Check a committed epoch, byte for byte.")
@click.argument("number", type=EPOCH, metavar="EPOCH")
@click.option(
    "--deep/--shallow", default=True, show_default=True, help="Read every chunk, or only manifest and local snapshots."
)
@offline_options
@pass_session
def verify(
    session: Session, *, number: int | str, deep: bool, store: str | None, cluster: str | None, offline: bool
) -> None:
    """Check a committed epoch: signature, digests, consistency of the cut, every byte.

    With --store it needs no coordinator; without the secret it says that the signature was not checked.
    """
    if store or offline:
        from coordinator.cli.sources import offline as offline_commands

        report = offline_commands.verify(
            session.open_store(store, cluster), number, session.keys_of_store(store), deep=deep
        )
    else:
        seconds = session.given.timeout or VERIFY_SECONDS
        # The savepoint's name is looked up first: a coordinator that lags behind may not know a new one.
        which = number if number == "latest" else number_of(session, number, only_reads=True)
        report = session.epochs.call("POST", "epochs", which, "verify", body={"deep": deep}, timeout=seconds)
    if session.as_json:
        print_json(report)
    if damaged := [finding for finding in items(report, "findings") if field(finding, "kind") != "signature"]:
        report_damage(
            session,
            (field(finding, "key") or "" for finding in damaged),
            offline=bool(store or offline or session.epochs.uses_store),
        )
    _print_report(report, as_json=session.as_json)


@epoch.command(short_help="The decoded state of an agent in an epoch.")
@click.argument("number", type=EPOCH, metavar="EPOCH")
@click.argument("agent", type=AGENT, required=False)
@click.option("--field", "name", help="Only this field.")
@click.option("--key", help="Only the entry with this key.")
@click.option(
    "--limit",
    type=click.IntRange(min=1),
    help=f"Entries to show per map and list [{ENTRIES_SHOWN}; with --json all].",
)
@click.option("--offset", type=click.IntRange(min=0), default=0, help="Number of entries to skip.")
@offline_options
@pass_session
def state(
    session: Session,
    *,
    number: int | str,
    agent: AgentId | None,
    name: str | None,
    key: str | None,
    limit: int | None,
    offset: int,
    store: str | None,
    cluster: str | None,
    offline: bool,
) -> None:
    """The decoded state of an agent in an epoch; without an agent, the agents that are in it.

    Nothing is executed: values that were saved with cloudpickle are shown by their size.
    """
    if agent is None and (name or key or limit or offset):
        raise click.UsageError("--field, --key, --limit and --offset need an AGENT")
    limit = limit or (None if session.as_json else ENTRIES_SHOWN)
    if store or offline:
        from coordinator.cli.sources import offline as offline_commands
        from protocol.offline.state_pages import Page

        opened = session.open_store(store, cluster)
        keys = session.keys_of_store(store)
        document = (
            offline_commands.agents(opened, number, keys)
            if agent is None
            else offline_commands.state(
                opened, number, agent, keys, Page(field=name, key=key, offset=offset, limit=limit)
            )
        )
        warn_if_undone(session, opened, document["epoch"])
    elif agent is None:
        document = session.epochs.read("epochs", number, "agents")
    else:
        query: dict[str, object] = {"agent": agent, "field": name, "key": key, "limit": limit, "offset": offset or None}
        document = session.epochs.read(
            "epochs", number, "state", query=query, work=session.given.timeout or STATE_SECONDS
        )
    if not (store or offline or session.as_json):
        with suppress(Failure):  # print the state even if this extra lookup fails
            if field(session.epochs.read("epochs", number), "undone"):
                note(UNDONE.format(number))
    if session.as_json:
        print_json(document)
    elif agent is None:
        print_agents(document)
    else:
        print_state(document, offset=offset, limit=limit or ENTRIES_SHOWN)


# --- words ----------------------------------------------------------------------------------------------------------


def abort_line(document: Any) -> str:  # noqa: ANN401 - JSON
    """Why an epoch was aborted: participant, phase and cause; "": it was not."""
    details = field(document, "abort")
    if not isinstance(details, dict):
        return ""
    who = details.get("participant")
    phase = details.get("phase")
    cause = details.get("cause")
    match phase:
        case "lost":
            first = next(iter(items(details, "waiting")), None)
            where = f" in phase {field(first, 'phase')}" if field(first, "participant") == who else ""
            return f"{who} was lost{where}: {cause}"
        case "operator":
            return f"by hand: {cause}"
        case _:
            return f"{who or 'the leader'} in phase {phase}: {cause}"


def _reported(document: Any) -> str:  # noqa: ANN401 - JSON
    members = field(document, "members_count")
    if members is None:
        return ""
    reported = field(document, "reported_count")
    return f"{reported}/{members}" if reported is not None and reported != members else str(members)


def _messages(count: object) -> str | None:
    return plural(count, "message") if isinstance(count, int) else None


def _timings(timings: Any) -> str:  # noqa: ANN401 - JSON
    if not isinstance(timings, dict):
        return ""
    return ", ".join(f"{phase} {format_duration(ms)}" for phase, ms in timings.items())


def _print_report(report: Any, *, as_json: bool) -> None:  # noqa: ANN401 - JSON
    """Print a verification report.

    Raises:
        Failure: The epoch failed verification.
    """
    number = field(report, "epoch")
    findings = items(report, "findings")
    if not as_json:
        counts = field(report, "counts") or {}
        if isinstance(counts, dict):
            for name, count in counts.items():
                if (name, count) != ("members", 1):
                    say(f"{str(name).replace('_', ' '):<24}{count}")
        signature = field(report, "signature")
        if signature is not None:
            say(f"{'signature':<24}{signature}")
        for note_line in items(report, "notes"):
            say(note_line)
    if findings or field(report, "ok") is not True:
        # Only a plain "ok" counts. An answer that this build does not understand must not look like a good one.
        if not as_json:
            for finding in findings:
                say(f"WRONG  {_finding(finding)}")
        if field(report, "signature") == "wrong" and len(findings) == 1:
            doubt = "" if field(report, "other_secret") else ", or its manifest was changed"
            raise Failure(
                Exit.INCONSISTENT,
                f"no damage was found in epoch {number}, but its signature was made with another secret{doubt}",
                f"check it with the earlier secret: `cleancut epoch verify {number} --offline --secret-file OLD`",
                shown=as_json,
            )
        first = _finding(findings[0]) if findings else "the report gives no details"
        rest = f" and {len(findings) - 1} more" if len(findings) > 1 else ""
        raise Failure(
            Exit.INCONSISTENT,
            f"epoch {number} failed verification: {first}{rest}",
            "do not restore from it; look for an older epoch with `cleancut epoch list`",
            shown=as_json,
        )
    if not as_json:
        say(f"epoch {number} is sound")


def _finding(finding: Any) -> str:  # noqa: ANN401 - JSON
    """Format a `protocol.offline.verify.Finding` that was received as JSON."""
    if not isinstance(finding, dict):
        return str(finding)
    location = finding.get("channel") or finding.get("participant") or finding.get("key")
    expected = finding.get("expected")
    found = finding.get("found")
    counts = f" (expected {expected}, found {found})" if expected or found else ""
    return f"{finding.get('kind')}{f' at {location}' if location else ''}: {finding.get('detail')}{counts}"


for _command in epoch.commands.values():
    if _command is not abort:  # a time names a committed epoch
        by_time(_command)
