"""``cleancut epoch restore N --check``: what the restore would do. Nothing is changed.

In a running cluster the leader asks the participants for their code. With ``--store`` nobody is asked: the code is ``--app
module:attribute``, which is imported.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from coordinator.cli.arguments.user_code import agents_of, load
from coordinator.cli.display.output import field, items, plural, print_json, print_table, safe, say
from coordinator.cli.exits import Exit, Failure
from protocol.restore.leaving_out import UNKNOWN_HINT, Choice

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from coordinator.cli.arguments.settings import Session
    from protocol.restore.plan import AgentCode, RestorePlan

CHECK_SECONDS: Final = 120.0
"""Every participant is asked, and mailboxes are read."""
LISTED: Final = 20
"""Outputs and effects that people are shown; programs get all."""
_CODE: Final = "__cleancut_code__"


def check(
    session: Session,
    number: int | str,
    *,
    app: Sequence[str] = (),
    store: str | None = None,
    cluster: str | None = None,
    offline: bool = False,
    allow_unclaimed: bool = False,
    renames: Mapping[str, str] | None = None,
    choice: Choice,
) -> None:
    """Print the plan of a restore.

    Args:
        session: Of the command.
        number: The epoch, ``latest``, or a savepoint's name.
        app: ``module:attribute`` of agents or their classes; only without a coordinator.
        store: Folder or URL; asks no coordinator.
        cluster: In the store.
        offline: Read the store that the session names.
        allow_unclaimed: Agents that nobody takes do not stand in the way.
        renames: Agent of the epoch -> its name from then on.
        choice: The input to leave out.

    Raises:
        Failure: The restore would be refused, or the epoch is not there.
        ConfigError: `app` cannot be loaded.
    """
    if number == "start" and not choice:
        raise Failure(Exit.USAGE, "the start has nothing to check: every agent begins anew", "name an epoch")
    of_folder = not store and not offline and session.home is not None and (app or not session.home.runs)
    if number == "latest" and choice:
        number = field(session.client.read("status"), "recovery", "epoch") or "start"
    if of_folder:
        epoch = 0 if number == "start" else field(session.client.read("epochs", number), "epoch")
        document = folder_plan(session, epoch, choice, app, renames).document(allow_unclaimed=allow_unclaimed)
    elif store or offline:
        plan = offline_plan(session, number, app, store, cluster, renames or {})
        document = plan.document(allow_unclaimed=allow_unclaimed)
    elif app:
        raise Failure(
            Exit.USAGE,
            "--app is for --store and --offline",
            "a running cluster's participants tell their code themselves",
        )
    else:
        document = session.client.call(
            "POST",
            "epochs",
            number,
            "check",
            body={
                "allow_unclaimed": allow_unclaimed,
                **choice.body(),
                **({"map": dict(renames)} if renames else {}),
            },
            timeout=session.given.timeout or CHECK_SECONDS,
        )
    if session.as_json:
        print_json(document)
    else:
        _tell(document)
    demand_ok(session, document)
    if damaged := field(document, "damaged"):
        raise Failure(
            Exit.INCONSISTENT,
            f"epoch {field(document, 'epoch')} is damaged: after a restore {safe(damaged[0])} could not wake",
            "put the pack back from a copy, choose an older epoch, or forget the agent; `cleancut store check` lists all damage",
            shown=session.as_json,
        )
    if not session.as_json:
        say(f"{place_of(document)} can be restored")


def place_of(document: Any) -> str:  # noqa: ANN401 - JSON
    """Where a plan or a rollback goes, in words."""
    return f"epoch {field(document, 'epoch')}" if field(document, "epoch") else "the start"


def demand_ok(session: Session, document: Any) -> None:  # noqa: ANN401 - JSON
    """Refuse a plan that has problems.

    Raises:
        Failure: It would not; the first reason.
    """
    problems = items(document, "problems")
    if problems or field(document, "ok") is not True:
        first = str(problems[0]) if problems else "the answer does not say that it would go through"
        more = f" (and {len(problems) - 1} more)" if len(problems) > 1 else ""
        raise Failure(
            Exit.REFUSED,
            f"{place_of(document)} would not be restored: {first}{more}",
            f"nothing was touched; {UNKNOWN_HINT}"
            if field(document, "inputs", "unknown")
            else "nothing was touched; start participants with the right code, or see --allow-unclaimed",
            code="restore-refused",
            shown=session.as_json,
        )


def load_codes(places: Sequence[str]) -> tuple[list[AgentCode], dict[str, str] | None]:
    """The code of agents that modules hold.

    Args:
        places: ``module:attribute``; the attribute is an agent, an agent class, a list or dict of them, or a function that
            gives one of these.

    Returns:
        One description per class, and the agents that are there as objects, if there are only objects: agent -> place.

    Raises:
        Failure: It cannot be imported, or holds no agents.
    """
    here: dict[str, str] = {}
    codes: dict[str, AgentCode] = {}
    only_objects = True
    for place in places:
        for found in _found(place):
            code = getattr(found, _CODE)()
            codes[code.kind] = code
            if isinstance(found, type):
                only_objects = False
            else:
                here[str(found.id)] = place
    return list(codes.values()), here if only_objects and here else None


def _found(place: str) -> list[Any]:
    value = load("--app", place, "agents", agents_of)
    listed: list[Any] = []
    for each in value.values() if isinstance(value, dict) else value if _is_many(value) else [value]:
        listed += each if _is_many(each) else [each]
    strangers = [each for each in listed if not hasattr(each, _CODE)]
    if strangers or not listed:
        shown = f"{strangers[0]!r} is no agent" if strangers else "it holds no agents"
        raise Failure(Exit.USAGE, f"--app {safe(place)}: {shown}", "name a list of agents, or of agent classes")
    return listed


def _is_many(value: object) -> bool:
    return isinstance(value, list | tuple | set | frozenset)


def folder_plan(
    session: Session,
    epoch: int,
    choice: Choice,
    app: Sequence[str] = (),
    renames: Mapping[str, str] | None = None,
    *,
    samples: bool = False,
) -> RestorePlan:
    """As `offline_plan`, for one folder or a database, which also has the later input. Epoch 0 is the start."""
    from coordinator.cli.sources.local import reader
    from protocol.restore.plan import RestorePlan

    assert session.home is not None, "only it has the ledger and all logs"
    plan = RestorePlan(epoch=0, agents=())
    if epoch:
        plan = offline_plan(session, epoch, app, None, None, renames or {}, samples=samples)
    state = session.home.ledger().state
    rules = (*state.left_out, *choice.rules(epoch, state.next_incarnation))
    return choice.preview(plan, reader().later_input(session.home.logs, epoch, rules))


def offline_plan(
    session: Session,
    number: int | str,
    app: Sequence[str],
    store: str | None,
    cluster: str | None,
    renames: Mapping[str, str],
    *,
    samples: bool = False,
) -> RestorePlan:
    """The plan from the store alone. The arguments are those of `check`, and `samples` is that of `EpochReader`."""
    from msgspec.structs import replace

    from coordinator.cli.sources import offline as offline_commands
    from protocol.restore.damage import check_epoch
    from protocol.restore.plan import restore_plan, saved_agents
    from protocol.restore.renames import rename_problem, renamed_epoch

    codes, here = load_codes(app)
    hosts = [kind for code in codes for kind in (code.kind, *code.renamed_from)]
    opened = session.open_store(store, cluster)
    reader = offline_commands.reader(opened, number, session.keys_of_store(store), samples=samples)
    damage = check_epoch(opened, reader, lambda: not samples)
    notes = [] if app else ["no code was named (--app module:agents): every agent is unclaimed"]
    if not app and not store and session.home is not None and (last := session.home.last_program()):
        codes, here, hosts = list(last.codes), last.here, list(last.hosts)
        notes = ["checked against the code that ran last; --app module:agents names other code"]
    notes.append("sinks and effect ledgers were not asked what happened after the epoch")
    problem = rename_problem(renames, reader.agents(), here or {})
    if problem:
        raise Failure(
            Exit.REFUSED, problem, f"`cleancut epoch state {reader.manifest.epoch}` lists its agents", code="bad-map"
        )
    manifest, saved = renamed_epoch(reader.manifest, saved_agents(reader, messages=not damage.agents), renames)
    plan = restore_plan(manifest, saved, codes, here=here, hosts=hosts, notes=notes).with_damage(damage)
    return replace(plan, unread=reader.unread())


def _tell(document: Any) -> None:  # noqa: ANN401 - JSON
    rows = items(document, "agents")
    print_table(
        ("AGENT", "FATE", "WAS ON", "STATE", "WHY"),
        [
            (field(each, "agent"), field(each, "fate"), field(each, "participant"), _versions(each), _why(each))
            for each in rows
        ],
    )
    say()
    counts = field(document, "counts")
    if isinstance(counts, dict):
        say(", ".join(f"{count} {fate}" for fate, count in counts.items() if count) or "no agents")
    for kind in ("output", "effect"):
        tell_outside(document, kind)
    tell_inputs(document)
    for line in items(document, "notes"):
        say(f"note: {line}")


def _versions(line: Any) -> str:  # noqa: ANN401 - JSON
    saved, now = field(line, "saved_version"), field(line, "version")
    if not saved:
        return f"new, version {now}" if now else "new"
    return f"version {saved}" if saved == now or not now else f"version {saved}, code {now}"


def _why(line: Any) -> str:  # noqa: ANN401 - JSON
    parts = []
    if field(line, "steps"):
        parts.append(f"migrations {', '.join(items(line, 'steps'))}")
    if field(line, "reason"):
        parts.append(str(field(line, "reason")))
    if field(line, "unhandled"):
        parts.append(f"nobody handles {', '.join(items(line, 'unhandled'))}: dead letters")
    return "; ".join(parts)


def tell_outside(document: Any, kind: str, *, tell: Callable[[str], None] = say) -> None:  # noqa: ANN401 - JSON
    """Outputs or effects of after the epoch, in words."""
    count = field(document, f"{kind}s_after")
    if not isinstance(count, int):
        return
    tell(
        f"{plural(count, kind)} after the epoch"
        + (": they stay, and are not repeated at the same positions" if count else "")
    )
    shown = [each for each in items(document, "outside") if field(each, "kind") == kind]
    for each in shown[:LISTED]:
        tell(f"  {field(each, 'place')} of {field(each, 'agent')}: {field(each, 'detail')} ({field(each, 'token')})")
    if count > LISTED:
        tell(f"  and {count - LISTED} more")


def tell_inputs(document: Any, *, tell: Callable[[str], None] = say) -> None:  # noqa: ANN401 - JSON
    """The input that came after the epoch, in words."""
    inputs = field(document, "inputs")
    count, out = field(inputs, "count"), field(inputs, "left_out")
    if not count:
        return
    fate = f"{out} left out, {count - out} handled again" if out else "handled again, unless you give --leave-out"
    tell(f"{plural(count, 'input')} after the epoch: {fate}")
    shown = [each for each in items(inputs, "listed") if field(each, "left_out")]
    for each in shown:
        tell(safe(f"  left out: {field(each, 'token')} ({field(each, 'type')} for {field(each, 'agent')})"))
    if out > len(shown):
        tell(f"  and {out - len(shown)} more")
