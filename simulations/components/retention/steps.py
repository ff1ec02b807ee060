"""Scale test of a local effect ledger: records days' worth of steps, restarts, and restores the oldest epoch."""

from __future__ import annotations

import asyncio  # noqa: TID251 - it drives a real ledger
import resource
import sys
import time  # noqa: TID251 - it measures
from typing import TYPE_CHECKING

from participant.effects.entries import Entry, Kind, State, effect_token, intent_digest
from participant.effects.ledger import Known
from participant.runtime.persistence.disk.folder import LocalFolder
from participant.runtime.persistence.ledgers.local_ledger import LocalEffects
from protocol.ids import ClusterIdentity
from protocol.outputs.output import FencingToken
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

_PER_EPOCH = 500


def _entry(number: int) -> Entry:
    agent = f"buyer/{number % 100}"
    message = number.to_bytes(16)
    key = message if number % 10 == 0 else b""
    token = effect_token(ClusterIdentity("shop"), agent, message, Kind.STEP, "charge", 0, key)
    return Entry(
        token,
        Kind.STEP,
        agent,
        message,
        "charge",
        0,
        intent_digest(message),
        f"('order {number}', 500)",
        b"",
        "p1",
        1,
        1,
        message[8:],
        time.time_ns(),
        key=key,
        after=1 + number // _PER_EPOCH,
    )


def _size(folder: Path) -> int:
    return sum(path.stat().st_size for path in folder.rglob("*"))


async def run(folder: Path, count: int, say: Callable[[str], None]) -> None:
    """Print what each phase costs. Raises `Violation`."""
    effects = LocalEffects(LocalFolder(folder, "p1"), cluster="shop", participant="p1")
    fence = FencingToken("p1", 1, 1)
    since = time.process_time()

    def report(phase: str) -> None:
        nonlocal since
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / (1e6 if sys.platform == "darwin" else 1e3)
        say(f"{phase}: {time.process_time() - since:.2f} s of CPU; peak memory so far {peak:.0f} MB")
        since = time.process_time()

    async def step(entry: Entry) -> None:
        await effects.claim(entry, fence)
        await effects.end(entry.token, fence, entry.claim_id, State.DONE, result=b"\xaereceipt 123456")
        await effects.close_turn([entry.token], entry.after, fence)

    await effects.open(fence)
    for first in range(0, count, _PER_EPOCH):
        await asyncio.gather(*(step(_entry(number)) for number in range(first, min(count, first + _PER_EPOCH))))
    await effects.aclose()
    report(f"{count:,} steps, {_size(folder) // count} bytes each")
    for incarnation, base, phase in (
        (2, 1 + count // _PER_EPOCH, "a start after a crash"),
        (3, 1, "restore of epoch 1"),
    ):
        fence = FencingToken("p1", incarnation, incarnation)
        await effects.open(fence)
        await effects.reopen(base, fence)
        if view := effects.archived_view():
            view.perhaps_undone(None)
        report(phase)
    for number in range(0, count, 1 + count // 100):
        if not isinstance(await effects.claim(_entry(number), fence), Known):
            raise Violation("I29", f"step {number} would be done again")
    await effects.aclose()
