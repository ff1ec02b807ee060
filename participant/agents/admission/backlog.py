"""The *backlog*: messages that wait for on-demand agents which are not in memory. No I/O.

An agent in memory costs many kilobytes, and an encoded message far less. So a busy participant creates or wakes an
agent only when its turn can start.

These messages have been delivered: they are deduplicated and logged, and belong at the end of their agent's mailbox.
Epochs store them in `LocalSnapshot.backlog`, and they move with their target's shard. An agent that enters memory takes
its messages first, so nothing overtakes them.
"""

from __future__ import annotations

import re
from collections import Counter
from contextlib import suppress
from itertools import chain
from typing import TYPE_CHECKING, Final

from participant.agents.hosting.host import AgentHost, decode_envelope

if TYPE_CHECKING:
    from collections.abc import Collection, Container, Iterable, Iterator

    from protocol.envelope import Envelope

_SEARCHED_MAX: Final = 8
"""With more tasks than this, decoding every message is cheaper than searching it for each."""


class Backlog:
    """Encoded messages by target agent."""

    def __init__(self) -> None:
        self.by_agent: dict[str, tuple[bytes, ...]] = {}
        """In the order of each agent's first message. The values are immutable, so a cut need not copy them."""
        self.bytes_by_kind: Counter[str] = Counter()
        self.size = 0
        """The bytes of all messages."""
        self._count = 0

    def __len__(self) -> int:
        """The number of messages."""
        return self._count

    def __contains__(self, agent: object) -> bool:
        return agent in self.by_agent

    def add(self, agent: str, *messages: bytes) -> None:
        """Append messages for an agent."""
        self.by_agent[agent] = self.by_agent.get(agent, ()) + messages
        self._account(agent, messages, 1)

    def extend(self, other: Backlog) -> None:
        """Append all messages of another backlog."""
        for agent, messages in other.by_agent.items():
            self.add(agent, *messages)

    def take(self, agent: str) -> list[tuple[Envelope, bytes]]:
        """Remove and return an agent's messages."""
        messages = self.by_agent.pop(agent, ())
        self._account(agent, messages, -1)
        return [(decode_envelope(data), data) for data in messages]

    def give_to(self, hosts: Iterable[AgentHost]) -> None:
        """Move messages into the mailboxes of agents that a restore has loaded, although they were asleep."""
        if not self.by_agent:
            return
        for host in hosts:
            if not host.forgotten:
                host.mailbox.extend(self.take(host.id))
                host.note_work()

    def drop(self, agents: Container[str]) -> None:
        """Remove the messages of agents that have moved to another participant."""
        for agent in [agent for agent in self.by_agent if agent in agents]:
            self._account(agent, self.by_agent.pop(agent), -1)

    def clear(self) -> None:
        """Remove all messages."""
        self.drop(self.by_agent)

    def of(self, agent: str) -> tuple[Envelope, ...]:
        """Return an agent's messages."""
        return tuple(map(decode_envelope, self.by_agent.get(agent, ())))

    def envelopes(self) -> Iterator[Envelope]:
        """Iterate over the messages that are here now. The backlog may change meanwhile."""
        return map(decode_envelope, chain.from_iterable(self.freeze()))

    def candidates(self, tasks: Collection[str]) -> Iterator[Envelope]:
        """Like `envelopes`, but skip most messages that belong to none of these tasks, without decoding them."""
        if len(tasks) > _SEARCHED_MAX:
            return self.envelopes()
        texts = [token.encode() for token in tasks]
        for token in tasks:
            with suppress(ValueError):
                texts.append(bytes.fromhex(token))  # an input without a token is named after its id
        search = re.compile(b"|".join(map(re.escape, texts))).search
        return map(decode_envelope, filter(search, chain.from_iterable(self.freeze())))

    def find(self, text: bytes) -> list[Envelope]:
        """Return the messages that contain these bytes, such as an id. The others are not decoded."""
        return [decode_envelope(data) for data in chain.from_iterable(self.by_agent.values()) if text in data]

    def freeze(self) -> tuple[tuple[bytes, ...], ...]:
        """Return each agent's messages, for a cut."""
        return tuple(self.by_agent.values())

    def _account(self, agent: str, messages: tuple[bytes, ...], sign: int) -> None:
        size = sign * sum(map(len, messages))
        self._count += sign * len(messages)
        self.size += size
        self.bytes_by_kind[agent.partition("/")[0]] += size
