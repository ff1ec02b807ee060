"""``cleancut recover``: rebuilds the coordinators' ledger (their replicated metadata) after data loss.

In folder mode, the new ledger is written into the folder. For a Raft cluster it is written to the store, where each
coordinator finds it at its next start (`coordinator.runtime.disasters.admission`), so the command runs once, on any
machine. In database mode it is written to the tables (`coordinator.runtime.database.recovery`).

A *gap* is a period whose steps may have run without a surviving record, as after a restore from a backup.
"""

from __future__ import annotations

import dataclasses
import os
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from coordinator.cli.arguments.settings import Session, folder_of_session, parse_api_addresses, pass_session
from coordinator.cli.commands.recovery.backup import copy_epochs
from coordinator.cli.commands.storage.store_copy import open_target
from coordinator.cli.display.output import format_time, listed, note, plural, print_json, say
from coordinator.cli.display.progress import epoch_progress
from coordinator.cli.exits import Exit, Failure
from coordinator.cli.sources.coordinator_data import coordinators_in, first_listening, own_ledgers
from protocol.errors import ConfigError, ObjectMissing
from protocol.system.folder import (
    DESCRIPTION_NAME,
    LOCAL_NAME,
    LOG_NAME,
    ORIGINAL_NAME,
    SECRET_NAME,
    STORE_NAME,
    FolderLock,
    local_root,
    read_description,
)

if TYPE_CHECKING:
    from collections.abc import Iterable

    from coordinator.config import CoordinatorConfig
    from coordinator.ledger.recovery import Evidence
    from coordinator.runtime.disasters.backup_files import Index
    from coordinator.runtime.disasters.recovery import Recovered
    from coordinator.runtime.raft.seats import Members
    from protocol.epochs.ledger_copy import LedgerCopy
    from protocol.ids import ClusterName
    from protocol.keys import ClusterKeys


@click.command(short_help="Recover after data loss, or from a backup.")
@click.option(
    "--from",
    "backup",
    type=click.Path(path_type=Path),
    help="A folder from `cleancut backup`. Data missing from --dir and the store is restored from it first.",
)
@click.option("--config", type=click.Path(path_type=Path), help="A coordinator's settings file, instead of --dir.")
@click.option(
    "--new-group",
    is_flag=True,
    help="Take the coordinators from the settings files, and forget who was added or removed.",
)
@click.option(
    "--copy", is_flag=True, help="With --database: this is a copy, which must run no steps and deliver no outputs."
)
@click.option(
    "--epochs-from", metavar="STORE", help="With --copy: the original's bucket, or a copy of it. It is only read."
)
@click.option("--force", is_flag=True, help="With --copy: proceed even if the database looks like the original.")
@click.option(
    "--roll-back",
    is_flag=True,
    help="With --database: go back to the newest epoch, which sinks require if a rollback was lost.",
)
@click.option(
    "--lossless",
    is_flag=True,
    help="With --database: it replaces the original and has every commit, as after pg_upgrade. Opens no gap.",
)
@pass_session
def recover(
    session: Session,
    *,
    backup: Path | None,
    config: Path | None,
    new_group: bool,
    copy: bool,
    epochs_from: str | None,
    force: bool,
    roll_back: bool,
    lossless: bool,
) -> None:
    """Rebuild the coordinators' ledger and savepoints from the store, and resume from the newest intact epoch.

    Use this when the coordinators' data is lost or outdated, or the store was lost or restored. Stop the program, or
    all coordinators, and run it once. Participants resume from their turn logs if these are intact. Otherwise all roll
    back to that epoch and replay the logged input. Nothing is deleted, and surviving data takes precedence over a
    backup.

    Unless it can prove that no step record was lost, it opens a gap: unknown steps are resolved or in doubt until
    `cleancut steps close-gap`.

    \b
    The coordinators' data is lost:
      cleancut recover --dir ./shop
    The store is lost, or everything:
      cleancut recover --from /backup/shop --dir ./shop
    A cluster's database was restored from a dump:
      cleancut recover --database postgresql://team@db/team
    Its server was upgraded with pg_upgrade:
      cleancut recover --database postgresql://team@db/team --lossless
    It was copied for staging:
      cleancut recover --database postgresql://team@db/staging --copy
    """  # noqa: D301 - click needs a literal backspace
    if (epochs_from or force) and not copy:
        raise click.UsageError("--epochs-from and --force require --copy")
    if lossless and (copy or roll_back or config or not session.database_url):
        raise click.UsageError("--lossless needs --database, and cannot be combined with --copy or --roll-back")
    if session.database_url and config is None:
        if new_group:
            raise click.UsageError("--new-group is for clusters with coordinators")
        if backup is not None:
            raise click.UsageError("--from is for folders: restore a database with pg_restore, then omit --from")
        _recover_database(
            session, copy=copy, epochs_from=epochs_from, force=force, roll_back=roll_back, lossless=lossless
        )
    elif copy or roll_back:
        raise click.UsageError("--copy and --roll-back require --database; `cleancut epoch fork` copies other clusters")
    else:
        _recover_files(session, backup, config, new_group=new_group)


def _recover_database(
    session: Session, *, copy: bool, epochs_from: str | None, force: bool, roll_back: bool, lossless: bool
) -> None:
    from msgspec.structs import replace

    from coordinator.runtime.database.recovery import accept_as_lossless, recover_rows
    from protocol.postgres.cluster import TABLES, read_unchecked, require_complete_tables
    from protocol.postgres.continuity import Verdict, verdict
    from protocol.postgres.pool import Pool
    from protocol.postgres.witness import Witness
    from protocol.storage import open_store
    from protocol.storage.urls import shown

    url = session.database_url
    pool = Pool(url, setting="--database", tables=TABLES)
    click.get_current_context().call_on_close(pool.close)
    survey = pool.survey()
    if survey is not None and survey.uses_own and survey.tables_in_path:
        # A worker that started before a dump of `public` was restored has founded a cluster that hides it.
        problem = f"{pool.where} has Cleancut's tables in two schemas, and this URL leads to the schema cleancut"
        hint = "add ?schema=cleancut or ?schema=public, here and for the workers, or drop the unwanted tables"
        raise Failure(Exit.REFUSED, problem, hint)
    require_complete_tables(pool)
    if (cluster := read_unchecked(pool)) is None:
        raise Failure(Exit.NOT_FOUND, f"{pool.where} has no cluster", "restore its dump first, with pg_restore")
    read = Witness(pool).read()
    status = verdict(read.now, None)
    in_use = Failure(Exit.REFUSED, f"workers run on {pool.where}", "check the URL, or stop them first", code="in-use")
    if status is Verdict.SAME and cluster.leader:
        raise in_use
    if lossless:
        if read.now.mark.older:
            problem = f"a worker has found that {pool.where} may lack commits"
            raise Failure(
                Exit.REFUSED,
                problem,
                "run this without --lossless, check for unrecorded steps, then run `cleancut steps close-gap`",
            )
        if not accept_as_lossless(pool, read):
            raise in_use
        if session.as_json:
            print_json({"cluster": cluster.name, "gap": None})
        else:
            say(f"cluster {cluster.name} continues in {pool.where} without a gap. Start the workers")
        return
    if copy and status in {Verdict.SAME, Verdict.OLDER} and not (force or read.now.mark.dry_run):
        problem = f"{pool.where} looks like the original, and --copy would put it in dry-run permanently"
        raise Failure(Exit.REFUSED, problem, "check the URL. If it really is a copy, add --force")
    if copy and cluster.store:
        if not epochs_from:
            problem = f"the original keeps its epochs in {shown(cluster.store)}, which its copy must not share"
            raise Failure(Exit.REFUSED, problem, "pass that store as --epochs-from to copy them into the database")
        source = open_store(epochs_from, cluster.name, writable=False)
        copy_epochs(source, open_target(session, source, url, cluster.name, repair=True), cluster.keys, repair=True)
        cluster = replace(cluster, store="")
    store = open_store(cluster.store or url, cluster.name)
    with epoch_progress("reading") as progress:
        recovered = recover_rows(
            pool, cluster, store, read, at=time.time_ns(), copy=copy, roll_back=roll_back, progress=progress
        )
    if recovered is None:
        raise in_use
    _print_result(session, recovered, None, [])
    if (origin := recovered.ledger.state.origin) is not None and origin.dry_run:
        note("it is a copy in dry-run: it does no steps, and delivers no outputs. Start its workers")
    else:
        note(
            "any input since the database's last commit is lost, "
            "and outputs since then may be delivered again. Start the workers"
        )
        if recovered.ledger.state.leap is not None:
            note("if a sink refuses their incarnation, a rollback was lost too: run this again with --roll-back")


def _recover_files(session: Session, backup: Path | None, config: Path | None, *, new_group: bool) -> None:
    from coordinator.cli.commands.recovery.backup_secret import former_keys, is_backup_of
    from coordinator.config import load_config
    from coordinator.ledger.recovery import mark_gap
    from coordinator.runtime.disasters.backup_files import files_of, restore_files
    from coordinator.runtime.disasters.copies import copy_of
    from coordinator.runtime.disasters.recorded_group import with_group
    from coordinator.runtime.disasters.recovery import rebuild_ledger
    from coordinator.runtime.embedded.journal import replace_ledger
    from protocol.epochs.ledger_copy import read_copy, write_copy
    from protocol.ids import cluster_name

    index = None if backup is None else _index_of(backup)
    alone = None
    brought = []
    if config is not None:
        configs = [settings := load_config(config, env=os.environ)]
        session = Session(given=dataclasses.replace(session.given, secret_file=settings.secret_file, folder=None))
        cluster = settings.cluster
        url = settings.store
        folder = config.parent
        _require_stopped((peer.http.host, peer.http.port) for peer in map(settings.member, settings.members))
    else:
        folder = folder_of_session(session)
        files = folder if backup is None or index is None else files_of(backup, index.number)
        described = _claim_folder(folder, files, backup)
        if backup is not None and index is not None:
            brought = restore_files(backup, index, folder)
        cluster = cluster_name(session.description.get("cluster", ""))
        url = session.description.get("store", "")
        alone = folder if described.get("embedded") else None
        configs = coordinators_in(folder, cluster)
    if (keys := session.keys) is None or not url:
        raise ConfigError("--dir", f"its {DESCRIPTION_NAME} must name the store and the secret")
    put_back = False
    if backup is not None and index is not None:
        files = files_of(backup, index.number)
        former = former_keys(files, keys)
        backup_keys = former if former is not None and is_backup_of(folder, backup, files) else keys
        put_back = _fill_store(session, backup, url, cluster, keys, backup_keys) or bool(_logs_among(brought))

    store = session.open_store(url, cluster)
    group = None if new_group or alone else _recorded_group(read_copy(store, keys), configs)
    with epoch_progress("reading") as progress:
        try:
            recovered = rebuild_ledger(
                store,
                keys,
                cluster,
                own_ledgers(cluster, alone, configs),
                progress,
                at=time.time_ns(),
                put_back=put_back,
            )
        except ObjectMissing as error:
            hint = "mount the store, or restore it from a backup with --from"
            raise Failure(Exit.NOT_FOUND, f"nothing to recover from: {error.key}: {error.reason}", hint) from None
    evidence = _evidence(recovered, local_root(folder / LOCAL_NAME, cluster), index, brought)
    mark_gap(recovered.ledger.state, evidence, at=time.time_ns())
    if alone is not None:
        replace_ledger(alone, recovered.ledger)
    copy = copy_of(recovered.ledger.state, recovered_at=0 if alone else time.time_ns())
    write_copy(store, keys, with_group(copy, group))
    _accept_copies(local_root(folder / LOCAL_NAME, cluster))
    _print_result(session, recovered, index, brought)
    for step in ["start the program"] if alone else _next_steps(group, configs):
        note(step)


def _recorded_group(copy: LedgerCopy | None, configs: list[CoordinatorConfig]) -> Members | None:
    """Return the group as it was last changed, all of which must be stopped. None: the settings define it."""
    from coordinator.runtime.disasters.recorded_group import group_in, group_to_recover

    group = group_to_recover(group_in(copy), configs)
    if group is not None:
        places = parse_api_addresses("coordinators", ",".join(seat.http for seat in group.seats.values()))
        _require_stopped((place.host, place.port) for place in places)
    return group


def _next_steps(group: Members | None, configs: list[CoordinatorConfig]) -> list[str]:
    from coordinator.runtime.disasters.recorded_group import settings_agree

    participants = "running participants will exit and must be restarted"
    edit = "give all coordinators the same [peers] and a [tls] section, and remove `join` from their settings"
    if group is not None:
        return [
            f"start all coordinators ({', '.join(group.seats)}) with their settings as they are; {participants}",
            f"if half of them or more are gone for good: {edit}, and run this again with --new-group",
        ]
    start = f"start all coordinators; {participants}"
    return [start] if settings_agree(configs) else [f"the settings files name different groups: {edit}", start]


def _accept_copies(local: Path) -> None:
    """Let participants start on their copies, now that a gap holds the steps that it does not know."""
    from protocol.system.original import is_proven_copy

    for marker in local.glob(f"*/{ORIGINAL_NAME}"):
        if is_proven_copy(marker.parent):
            marker.unlink()


def _index_of(backup: Path) -> Index:
    from coordinator.runtime.disasters.backup_files import read_index

    index = read_index("--from", backup)
    if index is None:
        hint = "for a copy of a store: `cleancut store copy COPY STORE`, then `cleancut recover` without --from"
        raise Failure(Exit.NOT_FOUND, f"{backup} holds no finished backup of `cleancut backup`", hint)
    return index


def _claim_folder(folder: Path, files: Path, backup: Path | None) -> dict[str, Any]:
    """Check that `folder` is not in use and belongs to the same cluster as `files`. Returns its description."""
    from coordinator.cli.commands.recovery.backup_secret import is_backup_of

    is_there = (folder / DESCRIPTION_NAME).exists()
    described = read_description("--dir", folder if is_there else files)
    if "grown_into" in described:
        raise Failure(
            Exit.REFUSED, f"{folder} was converted to the cluster in {described['grown_into']}", "use that instead"
        )
    secrets = {path.read_bytes().strip() for path in (folder / SECRET_NAME, files / SECRET_NAME) if path.exists()}
    if backup is not None and len(secrets) > 1 and not is_backup_of(folder, backup, files):
        problem = f"{folder} has a different secret from the backup, and nothing shows that it is the same cluster"
        raise Failure(Exit.REFUSED, problem, "move it away, or name a new folder", code="exists")
    if not described.get("embedded"):
        places = (
            parse_api_addresses("coordinators", ",".join(described["coordinators"]))
            if "coordinators" in described
            else ()
        )
        _require_stopped((place.host, place.port) for place in places)
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    if described.get("embedded"):
        lock = FolderLock(folder)
        if not lock.acquire():
            raise Failure(Exit.REFUSED, f"{folder} is in use by {lock.holder}", "stop the program first", code="in-use")
        click.get_current_context().call_on_close(lock.release)
    return described


def _require_stopped(addresses: Iterable[tuple[str, int]]) -> None:
    if address := first_listening(addresses):
        raise Failure(
            Exit.REFUSED, f"a coordinator is running at {address}", "stop all coordinators first", code="in-use"
        )


def _fill_store(
    session: Session, backup: Path, url: str, cluster: ClusterName, keys: ClusterKeys, backup_keys: ClusterKeys
) -> bool:
    """Copy the backup's epochs into the store, repairing damage. Returns whether its newest epoch was missing."""
    from coordinator.cli.commands.recovery.backup_secret import endorse_backup
    from protocol.epochs.digests import EPOCHS_PREFIX, FORMAT_KEY
    from protocol.offline.verify import newest_epoch
    from protocol.storage import connect
    from protocol.storage.urls import folder_of

    source = session.open_store(str(backup / STORE_NAME), cluster)
    if (folder := folder_of(url)) is not None:
        Path(folder).mkdir(mode=0o700, parents=True, exist_ok=True)
    target = connect(url, cluster, writable=True)
    if not any(target.list(EPOCHS_PREFIX)):
        target.delete(FORMAT_KEY)  # a process that has started on the empty store has given it a new identity
    target = open_target(session, source, url, cluster, repair=True)
    newest = newest_epoch(target)
    if backup_keys is not keys:
        endorse_backup(source, backup_keys, target, keys)
    copied = copy_epochs(source, target, keys, repair=True, source_keys=backup_keys)
    for number, why in copied.damaged.items():
        note(f"epoch {number} is damaged in the backup: {why}")
    return newest is None or newest != newest_epoch(target)


def _evidence(recovered: Recovered, local: Path, index: Index | None, brought: list[str]) -> Evidence:
    """Collect evidence of whether step records were lost. Only a local log can prove that it is not a copy."""
    from coordinator.ledger.recovery import Evidence
    from protocol.system.original import is_original

    folders = (local / name for name in recovered.ledger.state.participants)
    return Evidence(
        originals=[folder.name for folder in folders if (folder / LOG_NAME).is_dir() and is_original(folder)],
        restored_from_backup=_logs_among(brought),
        backup="" if index is None else format_time(index.taken_at),
        promises_steps=index is not None and index.format == 1,
        horizon=recovered.horizon,
    )


def _logs_among(brought: list[str]) -> list[str]:
    return [Path(name).name for name in brought if Path(name).parts[0] == LOCAL_NAME]


def _print_result(session: Session, recovered: Recovered, index: Index | None, brought: list[str]) -> None:
    state = recovered.ledger.state
    epoch = recovered.ledger.lineage.recovery_epoch
    logs = _logs_among(brought)
    warnings = [f"epoch {number} is damaged, and was skipped: {why}" for number, why in recovered.damaged.items()]
    if recovered.lost_epochs:
        warnings.append(
            f"lost with the store: {plural(len(recovered.lost_epochs), 'epoch')}, up to {recovered.lost_epochs[-1]}"
        )
    if recovered.lost_savepoints:
        warnings.append(f"savepoints whose epochs are lost: {', '.join(recovered.lost_savepoints)}")
    if not recovered.knows_savepoints:
        warnings.append(
            "the store has no copy of the ledger, so savepoints may be missing, "
            "and all epochs are kept: pin them again, "
            "then set the rules with `cleancut policy set`"
        )
    if recovered.horizon:
        warnings.append(
            f"outputs between epochs {epoch} and {recovered.horizon} "
            "are forgotten by retention: they may be delivered again"
        )
    if index is not None and (logs or epoch <= index.epoch):
        theirs = f"the logs of {listed(logs)} are the backup's: later input is lost, and " if logs else ""
        warnings.append(
            f"the backup is of {format_time(index.taken_at)}; {theirs}outputs since then may be delivered again"
            + ("" if logs else " where a sink has forgotten them")
        )
    if (gap := state.gaps.open) is not None:
        fate = "are resolved or in doubt" if gap.holds else "are resolved, or done again if they have no resolver"
        warnings.append(
            f"{gap.why}. So steps that are not known {fate}, including those of new input. "
            "A step without key= is found only in the turn of the same message, "
            "so send that time's input in its old order. "
            f"When you have checked that time, and the restored work has ended: `cleancut steps close-gap {gap.name}`"
        )
    savepoints = {name: savepoint.epoch for name, savepoint in sorted(state.savepoints.items())}
    if session.as_json:
        document = {"cluster": state.cluster, "epoch": epoch, "savepoints": savepoints, "gap": gap and gap.name}
        print_json({**document, "brought_back": brought, "warnings": warnings})
    else:
        base = state.epochs.get(epoch)
        place = "the start" if base is None else f"epoch {base.epoch} of {format_time(base.started_at // 1_000_000)}"
        say(f"{state.cluster} resumes from {place}" + ("" if state.leap is None else ", and from the turn logs"))
        say(
            f"kept: {plural(len(recovered.ledger.retirement.kept()), 'epoch')}; "
            f"savepoints: {', '.join(savepoints) or 'none'}"
        )
    for warning in warnings:
        note(warning)
