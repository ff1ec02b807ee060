"""Recover all: load the agents of one participant from an epoch, with nothing of it in memory.

Measured: the time from the restore command until the real loader has loaded all agents. It reads the manifest, local
snapshot and packs, verifies their digests, validates each state against its class, and installs it. Each agent has
500 KB of keyed state in 1 KB entries.

Reference: read the packs in full, then decompress, checksum and decode each chunk into dicts of objects, with the
garbage collector off. This is the minimum work that yields Python objects.

The store's files are evicted from the page cache before each measurement, so both read from disk.

Bound: the loader also splits out and copies each entry's bytes, which the state retains: about a fifth of the decoding
time. Reading and decompressing in a thread can win that back if a core is free; otherwise thread switches add delay.
"""

from __future__ import annotations

import gc
import os
import time
from typing import TYPE_CHECKING

import msgspec

from participant.agents.hosting.host import AgentHost
from participant.agents.messaging.messages import MessageRegistry
from participant.runtime.base.clock import LoopClock
from participant.runtime.persistence.epochs.loader import EpochLoader
from participant.state.history import CutClock
from protocol.control.messages import Restore
from protocol.epochs.digests import digest, manifest_key, pack_key
from protocol.epochs.packs import BytesSource, PackReader
from protocol.epochs.stored import read_snapshot
from protocol.ids import Epoch, ParticipantId
from protocol.keys import ClusterKeys
from protocol.limits import MANIFEST_BYTES_MAX
from protocol.members import Member
from protocol.storage import open_store
from protocol.storage.filesystem import FilesystemStore
from simulations.processes.bench.local import CLUSTER, SECRET, LocalParticipants
from simulations.processes.bench.measure import Row, Settings, interleave, median, row_of, scratch_folder
from simulations.processes.bench.pages import AGENT_BYTES, Notebook, Page, Rewrite, make_pages

if TYPE_CHECKING:
    from pathlib import Path

    from protocol.epochs.manifest import AgentSnapshot

NAME = "recover-all"
_decode = msgspec.msgpack.Decoder(list[tuple[int, Page]]).decode


async def run(settings: Settings) -> list[Row]:
    """Measure restores and the reference alternately."""
    count = settings.pick(3, 100, 1000)
    cycles = settings.pick(1, 7, 9)
    with scratch_folder() as folder:
        world = await _filled(folder, count)
        both = await interleave(world.measured, world.reference, cycles)
    samples = [(measured[0], reference[0]) for measured, reference in both]
    work = [(measured[1], reference[1]) for measured, reference in both]
    notes = (
        f"{1000 * median([took for took, _ in samples]):.0f} ms, "
        f"reference {1000 * median([floor for _, floor in samples]):.0f}"
    )
    case = f"{count} x {AGENT_BYTES // 1000} KB"
    metric = "restore / (cold read, checksum, decode)"
    return [
        row_of(NAME, case, metric, samples, bar=1.3, unit="s", notes=notes),
        row_of(NAME, case, "CPU time of the same, threads included", work, unit="CPU-s"),
    ]


async def _filled(folder: Path, count: int) -> _World:
    """A store with one committed epoch."""
    store = open_store(str(folder), CLUSTER)
    assert isinstance(store, FilesystemStore), "a folder"
    agents = [Notebook(f"n{number:04}", make_pages(number)) for number in range(count)]
    names = tuple(agent.id for agent in agents)
    async with LocalParticipants([agents], store=store) as cluster:
        participant = cluster.participants[0]
        await participant.wait_idle()
        epoch = Epoch(await cluster.coordinator.epoch())
        (member,) = cluster.coordinator.manifest(epoch).members
    manifest = store.get(manifest_key(epoch), size_max=MANIFEST_BYTES_MAX)
    snapshots = read_snapshot(store, member.snapshot).agents
    command = Restore(
        term=1,
        session=1,
        incarnation=2,
        epoch=epoch,
        manifest=digest(manifest),
        newest_epoch=epoch,
        elapsed_ns=0,
        version=2,
        members=(Member(id=ParticipantId("p0"), session=1, address="", agents=names, targets=None),),
    )
    return _World(folder, store, command, snapshots)


class _World:
    """A store on disk, with measured code and reference."""

    def __init__(
        self, folder: Path, store: FilesystemStore, command: Restore, snapshots: tuple[AgentSnapshot, ...]
    ) -> None:
        self._folder = folder
        self._store = store
        self._order = command
        self._snapshots = snapshots
        self._packs = sorted(
            {
                (ref.pack, store.path(pack_key(ref.pack)))
                for agent in snapshots
                for field in agent.fields
                for segment in field.segments
                for ref in segment
            }
        )
        self._registry = MessageRegistry((Rewrite,))

    async def measured(self) -> tuple[float, float]:
        """Seconds and CPU seconds of a restore into new agents."""
        clock = CutClock()
        hosts: dict[str, AgentHost] = {
            host.id: host
            for host in (
                AgentHost(Notebook(snapshot.id.partition("/")[2], ()), self._registry, clock)
                for snapshot in self._snapshots
            )
        }
        loader = EpochLoader(
            store=self._store,
            keys=ClusterKeys.from_secret(SECRET),
            cluster=CLUSTER,
            participant=ParticipantId("p0"),
            allow_cloudpickle=False,
            clock=LoopClock(),
            host_of=hosts.__getitem__,
            fresh=_nobody_is_fresh,
        )
        self._drop_caches()
        began = time.perf_counter()
        worked = time.process_time()
        loaded = await loader.load(self._order)
        took = time.perf_counter() - began
        work = time.process_time() - worked
        assert len(loaded.hosts) == len(self._snapshots)
        return took, work

    async def reference(self) -> tuple[float, float]:
        """Seconds and CPU seconds of the reference."""
        self._drop_caches()
        gc.disable()
        try:
            began, worked = time.perf_counter(), time.process_time()
            states = self._decoded()
            took, work = time.perf_counter() - began, time.process_time() - worked
        finally:
            gc.enable()
        assert len(states) == len(self._snapshots)
        return took, work

    def _decoded(self) -> list[dict[int, Page]]:
        readers: dict[str, PackReader] = {}
        for pack, path in self._packs:
            with open(path, "rb", buffering=0) as file:
                readers[pack] = PackReader(BytesSource(file.readall()))
        states = []
        for agent in self._snapshots:
            state: dict[int, Page] = {}
            for field in agent.fields:
                for segment in field.segments:
                    state.update(_decode(b"".join(readers[ref.pack].chunk(ref.digest) for ref in segment)))
            states.append(state)
        return states

    def _drop_caches(self) -> None:
        """Make the kernel drop the store's files from its cache, and collect the last cycle's garbage."""
        gc.collect()
        for path in self._folder.rglob("*"):
            if path.is_file():
                with path.open("rb") as file:
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def _nobody_is_fresh(host: AgentHost, now: int) -> None:
    raise AssertionError(f"{host.id} is in the epoch")
