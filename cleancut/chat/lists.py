"""The agent that lists one user's chats. Listing the agents themselves would take an operator's access token."""

from __future__ import annotations

import hashlib
from typing import Final

from msgspec import Struct

from participant import Agent, Context, handler, keyed, message

TITLE_CHARS: Final = 80


class ChatSummary(Struct, frozen=True):
    """A row of a sidebar."""

    id: str
    title: str
    updated: float
    """The Unix time of its newest message."""


@message("chat-list.note")
class NoteChat(Struct, frozen=True):
    """A chat has got a message."""

    summary: ChatSummary


@message("chat-list.remove")
class RemoveChat(Struct, frozen=True):
    """A chat has been deleted."""

    id: str


@message("chat-list.list")
class ListChats(Struct, frozen=True):
    """Asks for a page of the chats, newest first."""

    offset: int
    limit: int


class ChatList(Agent, kind="chat-list", history=False):
    """One user's chats with one kind. It has no history, in which a deleted chat's title would stay."""

    chats = keyed(str, ChatSummary)

    @handler
    def on_note(self, ctx: Context, note: NoteChat) -> None:
        """Add a chat, or move it to the top. It keeps its first title."""
        new = note.summary
        self.chats[new.id] = ChatSummary(new.id, self.chats.get(new.id, new).title or new.title, new.updated)

    @handler
    def on_remove(self, ctx: Context, remove: RemoveChat) -> None:
        """Remove a chat."""
        self.chats.pop(remove.id, None)

    @handler(read_only=True)
    def on_list(self, ctx: Context, page: ListChats) -> list[ChatSummary]:
        """Return a page of the chats."""
        chats = sorted(self.chats.values(), key=lambda chat: -chat.updated)
        return chats[page.offset : page.offset + page.limit]


def list_of(kind: str, owner: str) -> str:
    """The id of a user's list. An owner may be any text, which an agent's name may not."""
    return f"chat-list/{hashlib.sha256(f'{kind}/{owner}'.encode()).hexdigest()[:32]}"


HOSTS: Final = (ChatList,)
"""Add these to ``hosts=`` if an endpoint has ``owner=``."""
