"""``cleancut epoch pin | unpin``, and savepoint name resolution for other commands.

Names are in the ledger, so only the coordinators know them. Commands that read a store alone need a number.
"""

from __future__ import annotations

from typing import Any

import click

from coordinator.cli.arguments.parameter_types import EPOCH, SAVEPOINT, is_savepoint_name
from coordinator.cli.arguments.settings import Session, pass_session
from coordinator.cli.display.output import field, items, listed, print_json, say
from coordinator.cli.exits import Exit, Failure

_HOW_TO_FREE = "choose another name, or remove this one first: `cleancut epoch unpin {}`"


@click.command()
@click.argument("number", type=EPOCH, metavar="EPOCH")
@click.argument("name", type=SAVEPOINT)
@pass_session
def pin(session: Session, *, number: int | str, name: str) -> None:
    """Name a committed epoch, and keep it: a savepoint.

    Any command that takes an epoch accepts the name. It survives rollbacks and restarts until you `unpin` it. An epoch
    may have several names.

    \b
    Before a risky change, and to revert it:
      cleancut epoch trigger --name before-the-migration
      cleancut epoch restore before-the-migration
    """  # noqa: D301 - click needs a literal backspace
    if not isinstance(number, int):
        # Looked up once. If the request below has to be repeated, `latest` may be another epoch by then.
        number = number_of(session, number)
    document = give_name(session, number, name)
    if session.as_json:
        print_json(document)
    elif field(document, "outcome") == "already":
        say(f"epoch {number} is savepoint {name} already")
    else:
        say(f"epoch {number} is savepoint {name} now, and is kept")


@click.command()
@click.argument("name", type=SAVEPOINT)
@pass_session
def unpin(session: Session, *, name: str) -> None:
    """Remove a savepoint name. Without a name, its epoch is subject to normal retention."""
    # Not repeated if the answer is lost: the second answer would say that there is no such name.
    document = session.client.call("DELETE", "savepoints", name, repeatable=False)
    if session.as_json:
        print_json(document)
        return
    rest = items(document, "names")
    still = f"it is still {listed(rest)}" if rest else "normal retention now applies"
    say(f"epoch {field(document, 'epoch')} is not savepoint {name} any more; {still}")


def give_name(session: Session, number: int, name: str) -> Any:  # noqa: ANN401 - JSON
    """Name an epoch.

    Raises:
        Failure: The epoch is not there or not committed, or the name belongs to another one.
    """
    return session.client.call("POST", "epochs", number, "pin", body={"name": name})


def require_unused_name(session: Session, name: str) -> None:
    """Make sure that the name is free, before an epoch is taken for it.

    Raises:
        Failure: It is taken.
    """
    for savepoint in items(session.client.read("savepoints", strict=True), "savepoints"):
        if field(savepoint, "name") == name:
            raise Failure(
                Exit.REFUSED,
                f"savepoint {name} is epoch {field(savepoint, 'epoch')}; no epoch was started",
                _HOW_TO_FREE.format(name),
                code="name-taken",
            )


def number_of(session: Session, number: int | str, *, cluster: str = "", only_reads: bool = False) -> int:
    """Resolve ``latest`` or a savepoint name to an epoch number through the coordinators.

    Args:
        session: Names the coordinators.
        number: A number, ``latest`` or a name.
        cluster: The cluster to which the epoch must belong; "": that of the coordinators.
        only_reads: The command changes nothing in this cluster, so the store may answer in their place.

    Raises:
        Failure: There is no such epoch, nobody answers, or the coordinators belong to another cluster.
    """
    if isinstance(number, int):
        return number
    client = session.epochs if only_reads else session.client
    try:
        epoch = field(client.read("epochs", number), "epoch")
        their_cluster = field(client.read("status"), "cluster") if cluster else cluster
    except Failure as failure:
        if failure.exit is not Exit.UNREACHABLE:
            raise
        subject = f"what savepoint {number} is" if is_savepoint_name(number) else "which epoch is the latest"
        hint = "or specify the epoch's number"
        raise Failure(
            failure.exit,
            f"only the coordinators know {subject}: {failure.message}",
            f"{failure.hint}, {hint}" if failure.hint else hint,
            code=failure.code,
        ) from None
    if their_cluster != cluster:
        raise Failure(
            Exit.REFUSED,
            f"the coordinators that were asked for savepoint {number} are of cluster {their_cluster}, not {cluster}",
            "specify the cluster's own with --dir or --coordinators, or use the epoch's number",
            code="foreign-cluster",
        )
    if not isinstance(epoch, int):
        raise Failure(Exit.FAILED, f"the coordinators do not say what epoch {number} is", "specify the epoch's number")
    return epoch
