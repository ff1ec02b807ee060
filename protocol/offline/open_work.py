"""Collects all open work of an epoch, for the history's retention. `task_census` counts that of a few given tasks."""

from __future__ import annotations

from itertools import chain, islice
from typing import TYPE_CHECKING, Final

from protocol.envelope import Envelope, task_of
from protocol.epochs.contents import decode_letters, decode_mailbox, decode_timers
from protocol.epochs.sleeper_files import FiledAgent
from protocol.epochs.stored import StoredEpoch, read_outline
from protocol.errors import StoreError
from protocol.history.open_work import OpenWork
from protocol.offline.agent_scan import read_chunks
from protocol.offline.reader import EpochReader

if TYPE_CHECKING:
    from collections.abc import Generator, Iterable, Iterator

    from protocol.epochs.manifest import AgentSnapshot, ChunkRef
    from protocol.ports import ObjectStore

_BATCH: Final = 2_000
"""Agents whose messages are in memory at once."""


def read_open_work(store: ObjectStore, epoch: int) -> Generator[None, None, OpenWork]:
    """Read an epoch; 0 is the empty start. It blocks, yields between batches, and raises `StoreError`."""
    work = OpenWork(set(), set())
    for messages in _batches(store, epoch) if epoch else ():
        for message in messages:
            if task := task_of(message):
                work.tasks.add(task)
                work.messages.add(message.id)
        yield
    return work


def _batches(store: ObjectStore, epoch: int) -> Iterator[Iterable[Envelope]]:
    outline = read_outline(store, epoch)
    stored = StoredEpoch(store, outline, sleepers=False)
    reader = EpochReader(store, outline, samples=True)
    for member, row in stored.rows.items():
        snapshot = stored.without_sleepers(member)
        if snapshot.unrouted or snapshot.backlog:
            yield reader.unrouted(member)
        # The snapshot of a participant that has left is from an earlier epoch, and its channels are gone.
        for channel in () if row.left else snapshot.incoming:
            if channel.messages:
                yield reader.channel(channel.source, member)
        agents = chain(stored.unfiled(member), map(FiledAgent.record, stored.filed(member, "", records=True)))
        while batch := list(islice(agents, _BATCH)):
            yield _messages_at(store, batch)


def _messages_at(store: ObjectStore, agents: list[AgentSnapshot]) -> Iterator[Envelope]:
    chunks = read_chunks(store, (ref for agent in agents for ref in (*agent.mailbox, *agent.timers, *agent.letters)))

    def read(ref: ChunkRef) -> bytes:
        if isinstance(chunk := chunks[ref], StoreError):
            raise chunk
        return chunk

    for agent in agents:
        yield from decode_mailbox(b"".join(map(read, agent.mailbox)), agent.id)
        yield from (message for _, message in decode_timers(b"".join(map(read, agent.timers)), agent.id))
        yield from (letter.message for letter in decode_letters(b"".join(map(read, agent.letters)), agent.id))
