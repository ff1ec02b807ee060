"""The identifier types that all packages share, and their validation.

Rules:
    * A *name* (cluster, participant, agent kind) is ``[a-z0-9][a-z0-9._-]{0,62}``. It is safe as a file name
      on every file system (no separators, no case folding), as an MQTT topic level and as an HTTP path segment.
    * An agent id is ``kind/name``. The agent's name is users' text, such as an e-mail address, and is compared exactly.
      It is never part of a path or a topic. Whoever puts it into a URL or a shell command quotes it.
    * A savepoint's name is a name that cannot be mistaken for another way to name an epoch: no number, no word such as
      ``latest``.
    * Epochs, incarnations, sessions and topology versions are positive integers that only grow. They come from the
      ledger, never from a clock: two in one millisecond differ, and a clock that steps back changes nothing.
    * Time is integer nanoseconds: ``Instant`` since the driver's start, ``Duration`` between two of them.

Names are checked because they end up in paths, topics and terminals (T7).
"""

from __future__ import annotations

import re
from typing import NamedTuple, NewType

from protocol.errors import IllegalName, misuse
from protocol.limits import AGENT_NAME_BYTES_MAX

ClusterName = NewType("ClusterName", str)
"""The cluster's name; part of every key in the store and of every frame."""
ClusterIdentity = NewType("ClusterIdentity", str)
"""32 random hex digits, generated when a cluster is created. Ids and tokens derive from it, so they differ even between
clusters with the same name. A cluster created by an older build has no identity and permanently uses its name, from
which its earlier step ids were derived.
"""
ParticipantId = NewType("ParticipantId", str)
"""A process in Chandy and Lamport's sense; stable over restarts."""
AgentId = NewType("AgentId", str)
"""``kind/name``."""
CoordinatorId = NewType("CoordinatorId", str)
"""One coordinator of the replicated group; a name."""
Epoch = NewType("Epoch", int)
"""One attempt at a global snapshot; from 1, never used again."""
Incarnation = NewType("Incarnation", int)
"""The cluster's generation; from 1; every rollback starts the next one."""
Session = NewType("Session", int)
"""One registration of a participant; from 1, unique over the whole cluster."""
TopologyVersion = NewType("TopologyVersion", int)
"""Version of the member and channel list; from 1."""
Term = NewType("Term", int)
"""Raft term of the leader that issued a command."""
Instant = NewType("Instant", int)
"""Nanoseconds since the driver's start; monotonic."""
Duration = NewType("Duration", int)
"""Nanoseconds."""
MessageId = NewType("MessageId", bytes)
"""16 bytes: lineage, H(parent's id, agent, ordinal of the send)."""
Digest = NewType("Digest", str)
"""``b3:`` and 64 lower-case hex digits: BLAKE3-256. The prefix names the algorithm, so that it can change."""

NAME_PATTERN = re.compile(r"[a-z0-9][a-z0-9._-]{0,62}")
_NOT_IN_NAMES = r"/\x00-\x1f\x7f-\x9f\u061c\u200b\u200e\u200f\u2028-\u202e\u2060-\u206f\ud800-\udfff\ufeff"
"""The slash, control characters, and marks that hide or reorder text. Joiners are allowed: Persian and emoji need them.

`str.isprintable` depends on Python's version, and all replicas of the ledger must agree."""
AGENT_PATTERN = re.compile(rf"{NAME_PATTERN.pattern}/(?!\.\.?\Z| )[^{_NOT_IN_NAMES}]{{1,{AGENT_NAME_BYTES_MAX}}}(?<! )")
"""HTTP clients remove ``.`` and ``..`` from a path, and nobody sees a space at the end of a name."""
_SIMPLE_AGENT = re.compile(f"{NAME_PATTERN.pattern}/{NAME_PATTERN.pattern}")
EPOCH_WORDS = ("latest", "start")
"""Words that name an epoch without its number."""
SAVEPOINT_PATTERN = re.compile(rf"(?!(?:[0-9_]+|{'|'.join(EPOCH_WORDS)})\Z){NAME_PATTERN.pattern}")
"""Digits with underscores: people and Python read them as a number."""
MESSAGE_ID_BYTES = 16
IDENTITY_CHARS = 32
"""Hex digits of a cluster's identity."""


class ChannelId(NamedTuple):
    """The directed FIFO stream from one participant to another.

    Invariant: ``source != target``. What a participant sends to itself goes from the turn to the mailbox. It is part of
    the local state, and never in flight.
    """

    source: ParticipantId
    target: ParticipantId

    def __str__(self) -> str:
        return f"{self.source}->{self.target}"


def check_name(what: str, text: object) -> str:
    """Return `text` if it is a legal name.

    Args:
        what: What is being named, for the error ("participant", "cluster").
        text: The candidate, from anywhere.

    Raises:
        IllegalName: With the text escaped, so that it is safe to print.
    """
    if not isinstance(text, str) or NAME_PATTERN.fullmatch(text) is None:
        raise IllegalName(what, text)
    return text


def cluster_name(text: str) -> ClusterName:
    """A checked cluster name."""
    return ClusterName(check_name("cluster", text))


def participant_id(text: str) -> ParticipantId:
    """A checked participant id."""
    return ParticipantId(check_name("participant", text))


def coordinator_id(text: str) -> CoordinatorId:
    """A checked coordinator id."""
    return CoordinatorId(check_name("coordinator", text))


def savepoint_name(text: object) -> str:
    """A checked name of a savepoint.

    Raises:
        IllegalName: Not a name, or one that names an epoch in another way.
    """
    name = check_name("savepoint", text)
    if SAVEPOINT_PATTERN.fullmatch(name) is None:
        means = (
            "this word is reserved for selecting an epoch"
            if name in EPOCH_WORDS
            else "it would be read as an epoch number"
        )
        raise IllegalName("savepoint", text, means)
    return name


def agent_id(text: object) -> AgentId:
    """A checked agent id, ``kind/name``.

    Raises:
        IllegalName: Not a kind and an agent's name with one slash between them.
    """
    if not isinstance(text, str):
        raise misuse(IllegalName("agent", text, 'an id is a string with a kind and a name: write f"kind/{name}"'))
    if AGENT_PATTERN.fullmatch(text) and (
        text.isascii() or len(text.partition("/")[2].encode()) <= AGENT_NAME_BYTES_MAX
    ):
        return AgentId(text)
    kind, slash, name = text.partition("/")
    if not slash or NAME_PATTERN.fullmatch(kind) is None:
        raise IllegalName("agent", text)
    if match := re.search(f"[{_NOT_IN_NAMES}]", name):
        why = f"a name cannot hold {match[0]!a}; encode it, with urllib.parse.quote(name, safe='') for instance"
    elif not 0 < len(name.encode()) <= AGENT_NAME_BYTES_MAX:
        why = f"a name must have 1 to {AGENT_NAME_BYTES_MAX} bytes in UTF-8"
    else:
        why = "a name must not begin or end with a space, or be . or .."
    raise IllegalName("agent", text, why)


def has_free_name(agent: str) -> bool:
    """Whether an agent's name goes beyond `NAME_PATTERN`. Older builds refuse whatever holds such a name."""
    return _SIMPLE_AGENT.fullmatch(agent) is None


def is_visible_text(text: str) -> bool:
    """Whether a text has only characters that an agent's name may have, and slashes."""
    return text.isprintable() or re.search(f"(?!/)[{_NOT_IN_NAMES}]", text) is None
