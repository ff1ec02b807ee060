"""Dry run: a participant in a forked cluster executes no steps, and records outputs instead of delivering them.

Dry-run mode is recorded in the fork's store (`protocol.restore.forks`), so there is no setting to forget: the same
program, started on that store, has no external side effects.

    * A step whose result is known returns it. The result comes from the epoch (finished steps of turns that were
      running), or from the effect ledger of the fork or of the original cluster, at the same position. Every other step
      is refused with `DryRun`, before its claim. A handler may catch it and go on; else the agent's failure policy
      applies.
    * A fork created with ``--do-repeatable`` does run `repeatable` steps without a known result, such as model calls.
    * Questions are asked and answered as in any cluster.
    * Outputs go into ``<local>/<participant>/dry-run/<sink>.jsonl``, each once. Without a folder for local files, the
      newest are kept in memory. The sinks themselves are not opened.
"""

from __future__ import annotations

import inspect
from collections import deque
from typing import TYPE_CHECKING, Any, Final, Protocol

import msgspec

from participant.agents.replay.history import decode_traits
from participant.effects.entries import Entry, Kind, Place, State, effect_token
from participant.effects.ledger import Claimed, Known
from participant.machine.outbox import DELIVERED, Receipt
from participant.sinks.file import FileSink
from protocol.errors import DryRun
from protocol.offline.reader import shown
from protocol.values.finite_json import NotFinite, checked_json

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Sequence
    from pathlib import Path

    from participant.effects.backend import EffectBackend
    from participant.sinks.base import Sink, SinkOutput
    from protocol.ids import ClusterIdentity
    from protocol.outputs.output import FencingToken

DRY_RUN_FOLDER: Final = "dry-run"
NOTED_MAX: Final = 1_000
"""Number of outputs kept in memory when there is no folder for local files."""


class KnownEffects(Protocol):
    """An effect ledger that is only read."""

    async def entry(self, token: str) -> Entry | None:
        """Return the ledger entry with this step id, if any."""
        ...

    async def aclose(self) -> None:
        """Close the ledger."""
        ...


class DryRunEffects:
    """An effect ledger in which no step is ever claimed, unless it is `repeatable` and the fork does those.

    Args:
        inner: The fork's effect ledger. It keeps questions, and may know results.
        origin: Name of the original cluster.
        identity: Identity of the original cluster.
        known: The original cluster's effect ledger, which is only read. None: only `inner` is asked.
        do_repeatable: Whether `repeatable` steps are done.
    """

    def __init__(
        self,
        inner: EffectBackend,
        *,
        origin: str,
        identity: ClusterIdentity,
        known: KnownEffects | None = None,
        do_repeatable: bool = False,
    ) -> None:
        self._inner = inner
        self._identity = identity
        self._origin = origin
        self._known = inner if known is None else known
        self._do_repeatable = do_repeatable
        self.shared = inner.shared

    def _may_execute(self, entry: Entry | None) -> bool:
        if not self._do_repeatable or entry is None or not entry.traits:
            return False
        return decode_traits(entry.traits).repeatable

    def original_token(self, entry: Entry) -> str:
        """The token that a step or question has in the original cluster."""
        return effect_token(
            self._identity, entry.agent, entry.message_id, entry.kind, entry.name, entry.ordinal, entry.key
        )

    async def open(self, fence: FencingToken) -> None:
        await self._inner.open(fence)

    async def claim(self, entry: Entry, fence: FencingToken) -> Claimed | Known:
        """See `EffectBackend.claim`.

        Raises:
            DryRun: It is a step, and no result of it is known.
        """
        if entry.kind is not Kind.STEP:
            return await self._inner.claim(entry, fence)
        recorded = await self._inner.entry(entry.token)
        if recorded is None or not recorded.ended:
            recorded = await self._known.entry(self.original_token(entry))
        if recorded is not None and recorded.ended:
            return Known(recorded)
        if self._may_execute(entry):
            return await self._inner.claim(entry, fence)
        raise DryRun(
            f"step {entry.name} of {entry.agent} was not done: this cluster is a fork of {self._origin} in dry-run, "
            "and no result of it is known"
        )

    async def take(self, token: str, fence: FencingToken, claim_id: bytes, *, before: bytes) -> Claimed | Known:
        """See `EffectBackend.take`. A dry run continues no step that somebody else began.

        Raises:
            DryRun: Unless the fork does such steps.
        """
        if self._do_repeatable and self._may_execute(await self._inner.entry(token)):
            return await self._inner.take(token, fence, claim_id, before=before)
        raise DryRun(f"step {token[:64]!a} cannot be resumed: this cluster is a fork of {self._origin} in dry-run")

    async def end(
        self, token: str, fence: FencingToken, claim_id: bytes, state: State, *, result: bytes = b"", reason: str = ""
    ) -> Claimed | Known:
        return await self._inner.end(token, fence, claim_id, state, result=result, reason=reason)

    async def settle(
        self,
        token: str,
        fence: FencingToken,
        state: State,
        *,
        result: bytes = b"",
        reason: str = "",
        claim_id: bytes | None = None,
    ) -> Claimed | Known:
        accepted = inspect.signature(self._inner.settle).parameters
        given: dict[str, Any] = {"reason": reason, "claim_id": claim_id}
        keywords = {name: value for name, value in given.items() if name in accepted}
        return await self._inner.settle(token, fence, state, result=result, **keywords)

    async def accept(self, token: str, fence: FencingToken, intent: bytes) -> Known:
        return await self._inner.accept(token, fence, intent)

    async def place(self, token: str, places: tuple[Place, ...], fence: FencingToken) -> Known:
        return await self._inner.place(token, places, fence)

    async def entry(self, token: str) -> Entry | None:
        return await self._inner.entry(token)

    async def entries(self, states: Collection[State] = (State.CLAIMED,)) -> list[Entry]:
        return await self._inner.entries(states)

    async def loose(self) -> list[Entry]:
        return await self._inner.loose()

    async def close_turn(self, tokens: Iterable[str], after: int, fence: FencingToken) -> None:
        await self._inner.close_turn(tokens, after, fence)

    async def reopen(self, base: int, fence: FencingToken) -> None:
        await self._inner.reopen(base, fence)

    async def prune(self, oldest: int, fence: FencingToken) -> int:
        return await self._inner.prune(oldest, fence)

    async def aclose(self) -> None:
        await self._inner.aclose()
        if self._known is not self._inner:
            await self._known.aclose()

    def __getattr__(self, name: str) -> Any:  # noqa: ANN401 - what a backend has besides
        return getattr(self._inner, name)


class RecordingSink:
    """Keeps the newest outputs in memory, in place of a sink."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.outputs: deque[SinkOutput] = deque(maxlen=NOTED_MAX)

    async def open(self, writer: FencingToken) -> None:
        pass

    async def deliver(self, writer: FencingToken, outputs: Sequence[SinkOutput]) -> list[Receipt]:
        self.outputs.extend(outputs)
        return [DELIVERED] * len(outputs)

    async def raise_fence(self, incarnation: int) -> None:
        pass

    async def close(self) -> None:
        pass


def dry_run_sinks(sinks: Sequence[Sink], folder: Path | None) -> tuple[Sink, ...]:
    """For each sink, one of the same name that only writes outputs down. Blocks.

    Args:
        sinks: The program's own sinks. They are not touched.
        folder: The folder of the participant's local files; None: there is none.
    """
    if folder is None:
        return tuple(RecordingSink(sink.name) for sink in sinks)
    directory = folder / DRY_RUN_FOLDER
    if sinks:
        directory.mkdir(parents=True, exist_ok=True)
    return tuple(FileSink(sink.name, directory / f"{sink.name}.jsonl", encode=_line) for sink in sinks)


def _line(output: SinkOutput) -> bytes:
    record = {"token": output.token, "agent": output.agent, "value": output.value}
    line = msgspec.json.encode(record, order="sorted")
    try:
        return checked_json(line, record) + b"\n"
    except NotFinite:  # the real sink may take it
        return msgspec.json.encode(record | {"value": shown(output.value)}, order="sorted") + b"\n"
