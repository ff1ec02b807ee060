"""The identity of outputs that agents emit to external sinks, and the fencing of writers that were declared dead.

Theory of operation:
    * An output's *id* is its position in the program: id of the message that the turn handles, agent, ordinal of the
      emit. Work that is done again after a rollback emits at the same positions, so under the same ids, whatever it
      emits.
    * A sink sees a *token*: the id, scoped by cluster and sink. It keeps the token together with the output in one
      step, and drops what comes again.
    * Every write names its writer: participant, incarnation, session. A sink keeps the highest incarnation and sessions
      that it has seen or was told of, and refuses older ones (T13). So the sink compares, not the client.

Invariants: I22, I23, I30. Threats: T13.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import msgspec
from blake3 import blake3

from protocol.errors import FencedError
from protocol.ids import MESSAGE_ID_BYTES, AgentId, ClusterIdentity

_DOMAIN: Final = b"\0output"
"""Outputs and messages of one turn are counted apart, and never share an id."""
TOKEN_BYTES: Final = 16
DOUBTFUL_PREFIX: Final = b"in doubt"
"""Starts the id of an output that its sink may already have under another id."""


class Output(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """An emitted output, as stored in a local snapshot or outbox. Fields may only be appended."""

    id: bytes
    """Position: `output_id`."""
    agent: AgentId
    """Who emitted it."""
    sink: str
    """Name of the sink."""
    payload: bytes
    """msgpack of plain data."""
    after: int = 0
    """Newest epoch whose cut the participant had taken before the emit, so the output is no part of it. 0: none."""
    at: int = 0
    """Wall clock, ns, at or before the emit. 0: not recorded, since only a sink whose keys expire needs it."""

    @property
    def is_doubtful(self) -> bool:
        """Whether it must not be sent without an operator's decision. See `doubtful_id`."""
        return self.id.startswith(DOUBTFUL_PREFIX)


def output_id(parent: bytes, agent: bytes, ordinal: int) -> bytes:
    """The id of a turn's n-th output.

    Args:
        parent: Id of the message that the turn handles.
        agent: Id of the emitting agent, UTF-8.
        ordinal: From 0, counted over the outputs of the turn.
    """
    return blake3(parent + agent + ordinal.to_bytes(4, "big") + _DOMAIN).digest(length=MESSAGE_ID_BYTES)


def doubtful_id(identity: bytes, payload: bytes) -> bytes:
    """The id of an output whose position may have been another output's. Only an equal output gets it again."""
    return DOUBTFUL_PREFIX + blake3(identity + payload).digest(length=MESSAGE_ID_BYTES - len(DOUBTFUL_PREFIX))


def retried_id(identity: bytes) -> bytes:
    """The id under which an operator's retry sends an output that was set aside. The retry settles any doubt."""
    if identity.startswith(DOUBTFUL_PREFIX):
        return blake3(identity + _DOMAIN).digest(length=MESSAGE_ID_BYTES)
    return identity


def output_token(cluster: ClusterIdentity, sink: str, identity: bytes) -> str:
    """Return a sink's deduplication token for an output: 32 hex digits, stable across replays.

    Args:
        cluster: Other clusters of its name, and its forks, have other tokens.
        sink: The sink's name.
        identity: The output's id.
    """
    return blake3(f"cleancut output\0{cluster}\0{sink}\0".encode() + identity).hexdigest(length=TOKEN_BYTES)


class OlderIncarnation(FencedError):
    """A newer incarnation has started. The writer was declared dead, or has not yet received its restore command."""


class _Writer(NamedTuple):
    participant: str
    incarnation: int
    session: int


class FencingToken(_Writer):
    """Identifies the writer. Sent with every external write."""

    cluster: str = ""
    """Identity of the writer's cluster. Writers of other clusters are neither older nor newer. "": the cluster has
    none."""

    def of(self, cluster: str) -> FencingToken:
        """Return a copy that belongs to the given cluster."""
        writer = FencingToken(*self)
        writer.cluster = cluster
        return writer

    def header(self) -> str:
        """Encode the token as ``incarnation/session/participant``."""
        return f"{self.incarnation}/{self.session}/{self.participant}"

    @classmethod
    def from_header(cls, text: str) -> FencingToken:
        """The reverse of `header`.

        Raises:
            ValueError: The text is not a fencing token.
        """
        incarnation, session, participant = text.split("/", 2)
        return cls(participant, int(incarnation), int(session))


def check_fence(writer: FencingToken, *, incarnation: int, session: int, where: str) -> None:
    """Refuse a writer that something newer has replaced.

    Args:
        writer: Who writes.
        incarnation: Highest one that the resource knows of.
        session: Highest one of this participant that the resource knows of.
        where: Name of the resource, for the error.

    Raises:
        OlderIncarnation: A newer incarnation has begun.
        FencedError: A newer session of the same participant has.
    """
    if writer.incarnation < incarnation:
        raise OlderIncarnation(
            f"{where} refuses {writer.participant}: it writes for incarnation {writer.incarnation}, "
            f"and {incarnation} has begun"
        )
    if writer.session < session:
        raise FencedError(
            f"{where} refuses {writer.participant}: it writes for session {writer.session}, and {session} has begun"
        )


class FenceState:
    """The newest writers that a sink or store knows, in memory.

    A durable fence keeps the same: one incarnation, and a session for each participant. Each cluster has its own.

    Attributes:
        incarnation: The newest of the cluster that wrote last.
        sessions: The newest of each participant of that cluster.
    """

    __slots__ = ("_cluster", "_others", "incarnation", "sessions")

    def __init__(self) -> None:
        self.incarnation = 0
        self.sessions: dict[str, int] = {}
        self._cluster = ""
        self._others: dict[str, tuple[int, dict[str, int]]] = {}

    def admit(self, writer: FencingToken, where: str) -> None:
        """Check a writer, and remember it as the newest.

        Raises:
            FencedError: It is older than what was seen.
        """
        if writer.cluster != self._cluster:
            self._others[self._cluster] = self.incarnation, self.sessions
            self.incarnation, self.sessions = self._others.pop(writer.cluster, (0, {}))
            self._cluster = writer.cluster
        check_fence(writer, incarnation=self.incarnation, session=self.sessions.get(writer.participant, 0), where=where)
        self.incarnation = writer.incarnation
        self.sessions[writer.participant] = writer.session

    def raise_fence(self, incarnation: int) -> None:
        """Nothing older than this is admitted from now on."""
        self.incarnation = max(self.incarnation, incarnation)
