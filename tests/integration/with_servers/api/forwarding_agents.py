"""Agents that forward messages to targets which may not exist."""

from __future__ import annotations

from dataclasses import dataclass

from participant import Agent, Context, handler, value


@dataclass(frozen=True)
class Forward:
    to: str
    text: str = ""
    times: int = 1


@dataclass(frozen=True)
class Note:
    text: str


@dataclass(frozen=True)
class Page[T]:
    items: list[T]


class Clerk(Agent, kind="clerk"):
    done = value(int, default=0)

    @handler
    def on_forward(self, ctx: Context, forward: Forward) -> None:
        self.done += 1
        for _ in range(forward.times):
            ctx.send(forward.to, Note(forward.text))


class Archive(Agent, kind="archive"):
    texts = value(list[str], default=[])

    @handler
    def on_note(self, ctx: Context, note: Note) -> None:
        self.texts = [*self.texts, note.text]

    @handler
    def on_page(self, ctx: Context, page: Page[Note]) -> None:
        self.texts = [*self.texts, "+".join(note.text for note in page.items)]
