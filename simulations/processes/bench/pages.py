"""Test data for the snapshot and recovery benchmarks: agents with 500 KB of keyed state, in pages of 1 KB."""

from __future__ import annotations

import random
from typing import TYPE_CHECKING, Final

import msgspec

from participant import Agent, Context, handler, keyed

if TYPE_CHECKING:
    from collections.abc import Sequence

PAGES: Final = 500
AGENT_BYTES: Final = 500_000


class Page(msgspec.Struct, frozen=True, array_like=True):
    """About 1,000 bytes of state. Compression halves them."""

    number: int
    title: str
    text: str
    scores: tuple[int, ...]


class Rewrite(msgspec.Struct, frozen=True):
    """Tells an agent to replace the contents of these pages."""

    pages: tuple[int, ...]
    seed: int


class Notebook(Agent, kind="notebook"):
    """An agent with keyed state."""

    pages = keyed(int, Page)

    def __init__(self, name: str, pages: Sequence[Page]) -> None:
        super().__init__(name)
        self.pages.update({page.number: page for page in pages})

    @handler
    async def on_rewrite(self, ctx: Context, rewrite: Rewrite) -> None:
        """Change the pages that the message names."""
        source = random.Random(rewrite.seed)  # noqa: S311 - contents only
        for number in rewrite.pages:
            self.pages[number] = make_page(number, source)


def make_page(number: int, source: random.Random) -> Page:
    """Make a page of about 1,000 bytes."""
    return Page(
        number=number,
        title=f"page {number}",
        text=source.randbytes(465).hex(),
        scores=tuple(source.choices(range(128), k=45)),
    )


def make_pages(seed: int, count: int = PAGES) -> list[Page]:
    """Make the pages of one agent."""
    source = random.Random(seed)  # noqa: S311 - contents only
    return [make_page(number, source) for number in range(count)]
