"""Planted bugs in what waits for the log: each lets something leave the process before its sync."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from simulations.mutants.planted import Patcher


def step_begun_unsynced(patcher: Patcher) -> None:
    """A step begins when its claim is written, as if that were its end."""
    from participant.runtime.disk.log import LogPart

    async def hasty(self: LogPart, *records: bytes) -> None:
        await self.wait_written(self.append(*records, start=False))

    patcher.method(LogPart, "keep", lambda _: hasty)


def input_acknowledged_on_entering(patcher: Patcher) -> None:
    """An input that has entered before its sync is acknowledged at once."""
    from participant.runtime.disk.log import LogPart

    def make(wait: Any) -> Any:  # noqa: ANN401 - the patched method
        async def hasty(self: LogPart, number: int | None = None) -> None:
            if self is not self.log.inputs or number is None or not self.durable:
                await wait(self, number)

        return hasty

    patcher.method(LogPart, "wait_durable", make)
