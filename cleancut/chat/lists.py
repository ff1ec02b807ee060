"""The agents that keep each user's list of chats, and the history of chats with a plain agent.

Listing the chats' own agents would take an operator's access token.
"""

from __future__ import annotations

import hashlib
import types
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from cleancut.adapters.messages import DeleteChat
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


@message("chat-list.exchange")
class PlainExchange(Struct, frozen=True):
    """A user's message to a plain agent, and the reply if it is known."""

    id: str
    input: str
    text: str
    reply: list[tuple[str, str]] | None = None
    """The id and the text of each part."""
    number: int = 0


@message("chat-list.reply")
class NoteReply(Struct, frozen=True):
    """A plain agent has answered the message with this id."""

    id: str
    reply: list[tuple[str, str]]


@message("chat-list.exchanges")
class ListExchanges(Struct, frozen=True):
    """Asks for the history of a chat with a plain agent."""


class Chats(Agent):
    """Either one user's chats, or one chat's exchanges."""

    chats = keyed(str, ChatSummary)
    exchanges = keyed(str, PlainExchange)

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

    @handler
    def on_exchange(self, ctx: Context, exchange: PlainExchange) -> None:
        """Add a message. Another attempt at a failed one keeps its place."""
        old = self.exchanges.get(exchange.id)
        self.exchanges[exchange.id] = replace(exchange, number=old.number if old else len(self.exchanges))

    @handler
    def on_reply(self, ctx: Context, note: NoteReply) -> None:
        """Add a reply, unless its chat has been deleted meanwhile."""
        if note.id in self.exchanges:
            self.exchanges[note.id] = replace(self.exchanges[note.id], reply=note.reply)

    @handler(read_only=True)
    def on_exchanges(self, ctx: Context, request: ListExchanges) -> list[PlainExchange]:
        """Return the exchanges, oldest first."""
        return sorted(self.exchanges.values(), key=lambda exchange: exchange.number)

    @handler
    def on_delete(self, ctx: Context, delete: DeleteChat) -> None:
        """Delete the exchanges."""
        ctx.forget()


def chats_of(kind: str) -> type[Agent]:
    """Return the kind ``KIND-chats``. Add it to ``hosts=`` if an endpoint of `kind` has ``owner=``."""
    # With one kind for all lists, an access token for one endpoint could read the titles of every other.
    # A history would keep the text of deleted chats.
    options = {"kind": f"{kind}-chats", "history": False}
    return types.new_class("Chats", (Chats,), options, lambda namespace: namespace.update(__module__=__name__))


def list_of(kind: str, owner: str) -> str:
    """The id of a user's list. An owner may be any text, which an agent's name may not."""
    return f"{kind}-chats/user-{_digest(owner)}"


def history_of(kind: str, name: str) -> str:
    """The id of the agent that has the exchanges of a plain agent."""
    return f"{kind}-chats/chat-{_digest(name)}"


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:32]
