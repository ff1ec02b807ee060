"""A declaration for the workloads whose oracles do not compare an agent's state with its side effects."""

from __future__ import annotations

import asyncio  # noqa: TID251 - a handler, like those of users
from contextlib import contextmanager
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator

    from participant import Context


@contextmanager
def written_off_if_cancelled(ctx: Context) -> Iterator[None]:
    """Let a cancellation of the block drop its turn, although the side effects so far stand."""
    try:
        yield
    except asyncio.CancelledError:
        if ctx.cancelled:
            ctx.write_off()
        raise
