"""The two ways of a check: with an epoch, and with the copy of a program's folder, which also has what was logged since."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from participant.runtime.disk.folder import elsewhere_of
from participant.runtime.offline.folder_reader import has_turn_log, logged_sinks, participants_in
from participant.runtime.participant import Participant
from participant.runtime.shared.program import Program
from participant.sinks.memory import MemorySink
from participant.state.encoding.serializers import allow_own_pickle
from participant.testing.check.app import app_of
from participant.testing.check.epoch import EpochTrial
from participant.testing.check.rehearsal import NoSteps
from participant.testing.check.report import Report
from participant.testing.recorded import at_server, in_folder
from protocol.epochs.contents import decode_outputs
from protocol.epochs.packs import ChunkReader
from protocol.epochs.stored import StoredEpoch, read_outline
from protocol.errors import SnapshotError
from protocol.ids import cluster_name
from protocol.limits import CONTENT_BYTES_MAX
from protocol.offline.verify import newest_epoch
from protocol.storage import open_store
from protocol.system.folder import LOCAL_NAME, local_root, read_description

if TYPE_CHECKING:
    from participant.testing.check.app import App
    from protocol.ports import ObjectStore
    from protocol.restore.last_program import LastProgram

_LOOK_SECONDS: Final = 0.02
_START_SECONDS: Final = 600.0
"""For the replay of a log, and for the epoch after it."""


class Check(NamedTuple):
    """The options of the command."""

    given: object
    """What ``--app`` names."""
    effects: str | None
    allow_unclaimed: bool
    allow_cloudpickle: bool
    seconds: float

    def of_epoch(self, store: ObjectStore, epoch: int, local: Path | None) -> Report:
        """Try an epoch. `local` has the folders of participants, whose effect ledgers are read. Raises `SnapshotError`."""
        report = Report()
        agents, hosts = self._app(store, epoch, None, report)
        program = Program(agents, hosts=hosts, messages=(), takes=(), sinks=(), allow_cloudpickle=True)
        self._try(program, store, epoch, local, report)
        return report

    def of_copy(self, folder: Path, last: LastProgram | None) -> Report:
        """Start the program on a copy of its folder, without a turn, let it leave in order, and try the epoch that this gives."""
        described, report = read_description("folder", folder), Report()
        cluster = cluster_name(described["cluster"])
        store = open_store(described["store"], cluster, writable=False, secret_file=Path(described["secret_file"]))
        epoch, local = newest_epoch(store) or 0, local_root(folder / LOCAL_NAME, cluster)
        app = self._app(store, epoch, last, report)
        logs = [each for each in participants_in(local) if has_turn_log(each)] if local.is_dir() else []
        sinks = {*_sinks_in(store, epoch), *(name for each in logs for name in logged_sinks(each))}
        participant = Participant(
            *app.agents,
            hosts=app.hosts,
            folder=folder,
            database="",
            durability="turn" if logs else "epoch",
            sinks=[MemorySink(name) for name in sorted(sinks)],
            hooks=[NoSteps()],  # type: ignore[list-item]
            allow_cloudpickle=self.allow_cloudpickle,
        )
        program, participant._paused = participant._program, True  # noqa: SLF001 - no part of its interface
        codes = {kind: cls.state_version for cls in program.classes for kind in cls.__cleancut_kinds__}
        for code in last.codes if last else ():
            report.migrates(code.kind, code.state_version, codes.get(code.kind, 0))
        with report.sealed():
            failure = asyncio.run(_start_and_leave(participant, report))
        if newest := epoch if failure else newest_epoch(store):
            trial = self._try(program, store, newest, local, report)
            if not (logs or failure):
                trial.name_undone(epoch)
        if failure and not any(each.level == "problem" and each.text in failure for each in report.findings):
            report.failed("", f"the program would not go on from its folder: {failure.replace(str(folder), 'it')}", 0)
        return report

    def _app(self, store: ObjectStore, epoch: int, last: LastProgram | None, report: Report) -> App:
        named, kinds = [*(last.here if last else ())], [*(last.hosts if last else ())]
        if epoch:
            stored = StoredEpoch(store, read_outline(store, epoch), sleepers=False)
            named += [agent for row in stored.placements(stored.rows, {}) for agent in row.agents]
            kinds += [kind for row in stored.rows.values() if row.shards for kind in row.shards.kinds]
        with report.sealed():
            return app_of(self.given, dict.fromkeys(named), kinds, report)

    def _try(self, program: Program, store: ObjectStore, epoch: int, local: Path | None, report: Report) -> EpochTrial:
        manifest = read_outline(store, epoch)
        folders = participants_in(local) if local is not None and local.is_dir() else []
        ledgers = {each.name: in_folder(each) for each in folders if elsewhere_of(each) is None}
        if self.effects is not None:
            ledgers[""] = at_server(self.effects, manifest.cluster, manifest.identity or manifest.cluster)
        allowed = allow_own_pickle() if self.allow_cloudpickle else None
        trial = EpochTrial(program, store, manifest, ledgers, allowed, report)
        with report.sealed():
            asyncio.run(trial.run(allow_unclaimed=self.allow_unclaimed, seconds=self.seconds))
        return trial


async def _start_and_leave(participant: Participant, report: Report) -> str:
    """Why that has failed; "": it has not. A program that waits for other code only says so in its log."""

    async def life() -> None:
        async with participant:
            await participant.leave(timeout=_START_SECONDS, drain=False)

    task: asyncio.Task[Any] = asyncio.ensure_future(asyncio.wait_for(life(), _START_SECONDS))
    while not (task.done() or report.errors):
        await asyncio.wait({task}, timeout=_LOOK_SECONDS)
    task.cancel()
    try:
        await task
    except TimeoutError:
        return f"it has not started within {_START_SECONDS:g} s"
    except SnapshotError as error:
        return next(iter(report.errors), str(error))
    except asyncio.CancelledError:
        if not report.errors:
            raise
    return next(iter(report.errors), "")


def _sinks_in(store: ObjectStore, epoch: int) -> set[str]:
    """A start refuses outputs that wait for a sink which it does not have."""
    if not epoch:
        return set()
    stored, chunks = StoredEpoch(store, read_outline(store, epoch), sleepers=False), ChunkReader(store)
    holders = (each for name in stored.rows for each in stored.unfiled(name) if each.outputs_count)
    held = (decode_outputs(chunks.join(each.outputs, size_max=CONTENT_BYTES_MAX), each.id) for each in holders)
    return {output.sink for outputs in held for output in outputs}
