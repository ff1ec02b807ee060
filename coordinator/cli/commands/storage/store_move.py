"""``cleancut store move``: moves a database-mode cluster's store between its table and a bucket.

The cluster's row names the active store. It is switched only if the leader's heartbeat counter (``beat``) has not
changed since before the final copy. A worker that still uses the old store exits when it next polls the row.
"""

from __future__ import annotations

from contextlib import closing
from typing import TYPE_CHECKING, Final

import click

from coordinator.cli.display.output import note, print_json, say
from coordinator.cli.display.progress import epoch_progress
from coordinator.cli.exits import Exit, Failure
from protocol.settings import bare, read_location

if TYPE_CHECKING:
    from protocol.ports import ObjectStore
    from protocol.postgres.pool import Pool

_SWITCH: Final = (
    "UPDATE cleancut_cluster SET store = %(store)s, holder = '', "
    "url = '', beat = beat + 1 WHERE beat = %(beat)s RETURNING one"
)


@click.command(short_help="Move a fleet's store from its table to a bucket.")
@click.argument("target")
@click.option(
    "--database",
    "url",
    required=True,
    envvar="CLEANCUT_DATABASE",
    metavar="URL",
    help="The fleet's setting database=. Default: CLEANCUT_DATABASE.",
)
@click.option("--json", "as_json", is_flag=True, help="Print a single JSON document.")
def move(*, target: str, url: str, as_json: bool) -> None:
    """Move the store of a cluster with database= to the bucket TARGET, or back if TARGET is the database's URL.

    While workers are running, this copies the data but refuses to switch. Stop them and run it again: it copies the
    rest, switches, and empties the table. If interrupted, run it again. Nothing is deleted from a source bucket.
    """
    from protocol.epochs.digests import FORMAT_KEY
    from protocol.postgres.cluster import TABLES, has_table, read_cluster
    from protocol.postgres.pool import Pool
    from protocol.storage import connect, moving
    from protocol.storage.table import TABLE
    from protocol.storage.urls import is_same_store, store_beside

    wanted = store_beside(url := bare(url), read_location("TARGET", target))
    with closing(Pool(url, setting="--database", tables=TABLES)) as pool:
        if (cluster := read_cluster(pool)) is None:
            raise Failure(Exit.NOT_FOUND, f"{pool.where} has no cluster", "for other stores, use `cleancut store copy`")
        new = connect(wanted or url, cluster.name, writable=True)
        if not is_same_store(wanted or url, cluster.store or url):
            _switch(pool, connect(cluster.store or url, cluster.name, writable=True), new, wanted)
        if moving.is_filling(new):
            moving.mark(new, closed="")
        if wanted and has_table(pool, TABLE):
            table = connect(url, cluster.name, writable=True)
            if moving.read_format(table).get("store_in") == new.url and moving.read_format(new):
                for key in {*table.list("")} - {FORMAT_KEY}:
                    table.delete(key)
    if as_json:
        print_json({"cluster": cluster.name, "store": new.url})
    else:
        say(f"the store of {cluster.name} is in {new.url}")
    note(
        "start the workers" + (", with access to it. A dump of the database no longer has the epochs" if wanted else "")
    )


def _switch(pool: Pool, old: ObjectStore, new: ObjectStore, setting: str) -> None:
    from protocol.postgres.cluster import read_cluster
    from protocol.storage import moving

    hint = "stop all workers, and run this again to finish"
    in_use = Failure(Exit.REFUSED, f"{new.url} has a copy, but workers run, or did a moment ago", hint, code="in-use")
    with epoch_progress("copying", unit="objects") as progress:
        moving.mirror(old, new, progress)
        ((beat,),) = pool.run("SELECT beat FROM cleancut_cluster")
        if (cluster := read_cluster(pool)) is None or cluster.urls:
            raise in_use
        closed = f"has moved to {new.url}; if `cleancut store move` was interrupted, run it again"
        moving.mark(old, closed=closed, store_in=new.url)
        moving.mirror(old, new, progress)
    moving.require_equal(old, new)
    if not pool.run_once(_SWITCH, store=setting, beat=beat):
        raise in_use
