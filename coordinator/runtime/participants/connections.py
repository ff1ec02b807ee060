"""The participants' control connections: WebSockets that carry `protocol.control.messages`, one message each.

A connection has three states: it is open (its token was right), it has sent its `Register`, and it is bound to the
session that `Registered` names. There are limits in each state: for the time and number of connections that have not
registered, for the size and rate of messages, and for what waits to be sent. A peer that breaks a rule loses this
connection, with a close code that says why. Nothing else happens.

A message's session must be the connection's own: a participant cannot speak for another one.

A coordinator that does not lead answers a `Register` with where the leader is, and closes.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import deque
from typing import TYPE_CHECKING, Final, Protocol

from coordinator.runtime.http.errors import ApiError
from coordinator.runtime.logs import refusals
from coordinator.runtime.participants.alerts import bounded
from coordinator.runtime.participants.command_encoder import CommandEncoder
from coordinator.runtime.participants.inputs import Inputs
from coordinator.runtime.participants.requests import ParticipantRequests
from coordinator.runtime.participants.waiting_agents import WaitingAgents
from coordinator.runtime.participants.work_history import WorkHistory
from protocol.control.alerts import BLOCKED_LOOP, Alert, Alerts
from protocol.control.answered import AnsweredCalls
from protocol.control.messages import (
    AskCallbacks,
    AskRevoked,
    AskTasks,
    CallsAnswered,
    Consulted,
    Coordinators,
    DialPeer,
    Heartbeat,
    Ingested,
    Inspected,
    Register,
    Registered,
    RegisterRefused,
    decode_from_participant,
    encode_control,
)
from protocol.control.work import Work
from protocol.errors import MalformedFrame
from protocol.keys import is_named
from protocol.lazy import LazyModule
from protocol.limits import CONTROL_BYTES_MAX, MIB, PARTICIPANTS_MAX
from protocol.sources import SPLITS_LISTED_MAX, SplitStatus
from protocol.system.failpoints import armed, fp
from protocol.system.slow_links import Arrivals, seconds_for

if TYPE_CHECKING:
    from collections.abc import Callable

    import aiohttp
    from aiohttp import web

    from protocol.control.alerts import Restart
    from protocol.control.busy import Busy
    from protocol.control.messages import Consult, FromLeader, Ingest, Inspect, Revoked, TaskAnswered, ToCoordinator
else:
    aiohttp = LazyModule("aiohttp")
    web = LazyModule("aiohttp.web")

log = logging.getLogger("cleancut.connections")

HANDSHAKE_SECONDS_MAX: Final = 5.0
"""From the upgrade to `Register`, and from there until the answer is sent."""
ANSWER_SECONDS_MAX: Final = 15.0
"""From `Register` to its answer: an election may lie between."""
HANDSHAKES_MAX: Final = 256
"""Connections that are not bound to a session yet."""
IDLE_SECONDS_MAX: Final = 30.0
"""A bound connection without any message; its lease ran out long before."""
BLOCKED_SECONDS: Final = 1.0
"""How long a blocked-loop alert outlives the watchdog's last report: three reporting intervals."""
WRITE_SECONDS_MAX: Final = 20.0
"""One message must leave within this time, and what its size needs on a slow link."""
WAITING_BYTES_MAX: Final = 96 * MIB
"""Limit on the send queue of a slow peer: enough for all pending input, plus topologies."""
MESSAGES_PER_SECOND: Final = 500
"""Sustained rate limit per participant, excluding responses. Heartbeats use two a second, an epoch about ten."""
MESSAGES_BURST: Final = 2_000

CLOSE_MALFORMED: Final = 4000
CLOSE_REPLACED: Final = 4001
CLOSE_HANDSHAKE: Final = 4002
CLOSE_FOREIGN_SESSION: Final = 4003
CLOSE_NOT_LEADER: Final = 4004
CLOSE_TOO_SLOW: Final = 4005
CLOSE_REFUSED: Final = 4006
CLOSE_FLOOD: Final = 4007
CLOSE_IDLE: Final = 4008
CLOSE_ORDERED: Final = 4009
CLOSE_ENDING: Final = 1001
"""WebSocket's standard "going away" code, sent on shutdown."""


class Connection:
    """One WebSocket of one participant."""

    __slots__ = (
        "_allowance",
        "_closing",
        "_last",
        "_waiting",
        "_wakeup",
        "alerts",
        "bound_to",
        "ending",
        "id",
        "participant",
        "restart",
        "session",
        "silence",
        "sources",
        "unanswered",
        "waiting_bytes",
        "workspaces",
    )

    def __init__(self, number: int, now: float, *, bound_to: str = "") -> None:
        self.id = number
        """Unique in this process."""
        self.bound_to = bound_to
        """The participant, or the pattern of those, that may register here by its token; "": any."""
        self.participant = ""
        """The participant's id, or "" until it has registered."""
        self.session = 0
        """Bound by `Registered`; 0 before."""
        self.alerts: Alerts | str = "no heartbeat yet"
        """The alerts from its latest heartbeat, or why they are unknown."""
        self.restart: Restart | None = None
        self.sources: tuple[SplitStatus, ...] | None = None
        self.ending = False
        """Whether its latest heartbeat announced a shutdown."""
        self.workspaces = True
        """Whether it may have workspaces. Assumed until its first heartbeat."""
        self.silence: asyncio.Timeout | None = None
        """The time limit for its next message, while that is waited for."""
        self.waiting_bytes = 0
        self.unanswered = 0
        """Number of requests without a response, including those that have timed out."""
        self._waiting: deque[bytes] = deque()
        self._wakeup = asyncio.Event()
        self._closing: tuple[int, str] | None = None
        self._allowance = float(MESSAGES_BURST)
        self._last = now

    def put(self, data: bytes) -> None:
        """Queue a message. Closes the connection if the queue is full."""
        if self._closing is not None:
            return
        if self.waiting_bytes + len(data) > WAITING_BYTES_MAX:
            self._waiting.clear()
            self.close(CLOSE_TOO_SLOW, "the participant reads commands too slowly")
            return
        self._waiting.append(data)
        self.waiting_bytes += len(data)
        self._wakeup.set()

    def close(self, code: int, reason: str) -> None:
        """Close once the queue has drained. The first reason given is kept."""
        if self._closing is None:
            self._closing = (code, reason)
        self._wakeup.set()

    @property
    def closing(self) -> tuple[int, str] | None:
        """Code and reason once `close` was called."""
        return self._closing

    def may_receive(self, now: float) -> bool:
        """Whether one more message is within the rate."""
        self._allowance = min(MESSAGES_BURST, self._allowance + (now - self._last) * MESSAGES_PER_SECOND)
        self._last = now
        if self._allowance < 1:
            return False
        self._allowance -= 1
        return True

    def was_asked_for(self) -> None:
        """Exempt the last message from the rate limit, because it was a response to our request."""
        self._allowance += 1
        self.unanswered = max(0, self.unanswered - 1)

    async def next_outgoing(self) -> bytes | None:
        """The next message to send; None: close now."""
        while not self._waiting:
            if self._closing is not None:
                return None
            self._wakeup.clear()
            await self._wakeup.wait()
        data = self._waiting.popleft()
        self.waiting_bytes -= len(data)
        return data


class HubListener(Protocol):
    """Receives connection events. Called on the service's loop, so it must not block."""

    def connection_opened(self, connection: int) -> None:
        """A peer with a participant's token has connected."""
        ...

    def message_arrived(self, connection: int, message: ToCoordinator) -> None:
        """A `Register`, or a message with the connection's own session."""
        ...

    def connection_lost(self, connection: int, reason: str) -> None:
        """The connection is gone. Its session may come back on a new one."""
        ...


class Socket(Protocol):
    """An accepted connection: the subset of aiohttp's server WebSocket that the hub uses."""

    async def receive(self) -> aiohttp.WSMessage:
        """Return the next message, or a close notification."""
        ...

    async def send_bytes(self, data: bytes) -> None:
        """Send one message, waiting under backpressure."""
        ...

    async def close(self, *, code: int, message: bytes) -> object:
        """Close with a code and a reason."""
        ...


class ParticipantHub:
    """All control connections of this coordinator."""

    def __init__(self, listener: HubListener, *, clock: Callable[[], float]) -> None:
        self._listener = listener
        self._clock = clock
        self._connections: dict[int, Connection] = {}
        self._by_session: dict[int, Connection] = {}
        self._encoder = CommandEncoder()
        self.asks = ParticipantRequests()
        """Request-response exchanges, which bypass the leader's state machine."""
        self.ingests = Inputs(self.asks)
        """Outside input on its way to participants."""
        self.waiting = WaitingAgents()
        """Agents that wait for somebody's decision."""
        self.work = WorkHistory()
        self.answered = AnsweredCalls()
        """Calls that have been answered, here or directly by a host, but are not in an epoch yet."""
        self.answered_now: Callable[[], AnsweredCalls] = lambda: self.answered
        """The same, brought up to date with the ledger."""
        self.alerts_changed: Callable[[str, Alerts], None] = lambda _participant, _alerts: None
        """Called when a participant's alerts change."""
        self.on_busy_report: Callable[[str], None] = lambda _: None
        """Called with the participant on each watchdog report, on followers too."""
        self.still_sending: Callable[[int], object] = lambda _session: None
        """Called for a session whose heartbeats may be delayed behind a large message."""
        self.on_revocation_request: Callable[[str, AskRevoked], Revoked | None] = lambda _participant, _asked: None
        """Returns the revocation list for a host that checks access tokens itself."""
        self.task_asks: Callable[[int, AskTasks], None] = lambda _connection, _asked: None
        """Serves requests about tasks."""
        self._blocked: dict[int, tuple[Alert, asyncio.TimerHandle]] = {}
        """Session -> what holds its event loop, and the timer that forgets it."""
        self._coordinators = Coordinators(urls=())
        self._numbers = 0
        self._ending = False
        self.counts: dict[str, int] = {
            "opened": 0,
            "malformed": 0,
            "foreign_session": 0,
            "flood": 0,
            "handshake": 0,
            "too_slow": 0,
            "full": 0,
            "not_leader": 0,
            "refused": 0,
        }
        """Connections and what ended them, since the start."""

    # --- commands from the driver ---

    def send(self, connection: int, message: FromLeader) -> bool:
        """Send on a connection; `Registered` binds it to its session. False: it is gone."""
        link = self._connections.get(connection)
        if link is None:
            return False
        match message:
            case Registered(session=session):
                older = self._by_session.get(session)
                if older is not None and older is not link:
                    older.close(CLOSE_REPLACED, "the session continues on a newer connection")
                link.session = session
                self._by_session[session] = link
                link.put(self._encoder.encode(connection, message))
                if self._coordinators.urls:
                    link.put(encode_control(self._coordinators))
            case RegisterRefused(code=code):
                self.counts["not_leader" if code == "not-leader" else "refused"] += 1
                if code != "not-leader" and link.participant:
                    refusals.warning(
                        "registration of %a: refused %s: %s", link.participant[:64], code, message.sentence
                    )
                link.put(self._encoder.encode(connection, message))
                link.close(CLOSE_NOT_LEADER if code == "not-leader" else CLOSE_REFUSED, code)
            case _:
                link.put(self._encoder.encode(connection, message))
        return True

    def answer_task(self, connection: int, answer: TaskAnswered) -> None:
        """Respond to a request about a task, unless its connection is gone."""
        if connection in self._connections:
            self._connections[connection].put(encode_control(answer))

    def announce_coordinators(self, urls: tuple[str, ...]) -> None:
        """Let all participants know where the coordinators are, now and when they register."""
        if urls != self._coordinators.urls:
            self._coordinators = Coordinators(urls=urls)
            for connection in self._by_session.values():
                connection.put(encode_control(self._coordinators))

    def ask(self, session: int, message: Ingest | Inspect | Consult) -> bool:
        """Send a request to a session. Returns False if it has no connection."""
        connection = self._by_session.get(session)
        if connection is None or connection.closing is not None:
            return False
        connection.unanswered += 1
        connection.put(encode_control(message))
        return True

    def close(self, connection: int, code: int, reason: str) -> None:
        """Close one connection after what is queued for it."""
        link = self._connections.get(connection)
        if link is not None:
            link.close(code, reason)

    def close_all(self, code: int, reason: str) -> None:
        """Close every connection: leadership was lost, or the process ends."""
        for connection in list(self._connections.values()):
            connection.close(code, reason)

    def end(self) -> None:
        """Take no more connections and close those that are there."""
        self._ending = True
        self.close_all(CLOSE_ENDING, "the coordinator is shutting down")

    def alerts_of(self, session: int) -> Alerts | str:
        """The alerts of a session, or why they are not known."""
        connection = self._by_session.get(session)
        alerts = "no connection" if connection is None else connection.alerts
        if not isinstance(alerts, str):
            alerts = alerts.about_peers(lambda peer: peer in self._by_session and peer not in self._blocked)
        if session not in self._blocked:
            return alerts
        return bounded((Alerts() if isinstance(alerts, str) else alerts).plus([self._blocked[session][0]]))

    @property
    def ending(self) -> list[str]:
        """Participants that a signal has told to leave, and that are still connected."""
        return sorted(link.participant for link in self._by_session.values() if link.ending)

    def with_workspaces(self) -> dict[int, Connection]:
        """The connected participants that may have workspaces, by session."""
        return {session: link for session, link in self._by_session.items() if link.workspaces}

    def work_peaks(self) -> list[tuple[int, Work]]:
        """See `WorkHistory.peaks`."""
        return self.work.peaks(self._clock())

    def sources_of(self, session: int) -> tuple[SplitStatus, ...] | None:
        """Return the splits that a session reads, or None if it has not reported."""
        connection = self._by_session.get(session)
        return None if connection is None else connection.sources

    def restart_of(self, session: int) -> Restart | None:
        """Return the restart estimate that a session has reported."""
        connection = self._by_session.get(session)
        return None if connection is None else connection.restart

    def busy(self, session: int, message: Busy) -> None:
        """Handle a report that a session's event loop is blocked: extend its idle timeout and raise an alert."""
        connection = self._by_session.get(session)
        if connection is not None and connection.silence is not None and not connection.silence.expired():
            connection.silence.reschedule(asyncio.get_running_loop().time() + IDLE_SECONDS_MAX)
        if message.sentence:
            alert = Alert(kind=BLOCKED_LOOP, agent=message.agent, detail=message.sentence)
            self._set_blocked(message.participant, session, alert)

    def _set_blocked(self, participant: str, session: int, alert: Alert | None) -> None:
        if session in self._blocked:
            self._blocked.pop(session)[1].cancel()
        if alert is not None:
            loop = asyncio.get_running_loop()
            self._blocked[session] = (
                alert,
                loop.call_later(BLOCKED_SECONDS, self._set_blocked, participant, session, None),
            )
        self._notify_alerts(participant, session)

    def _notify_alerts(self, participant: str, session: int) -> None:
        alerts = self.alerts_of(session)
        if not isinstance(alerts, str):
            self.alerts_changed(participant, alerts)

    def connected(self, session: int) -> bool:
        """Whether a session has a connection."""
        return session in self._by_session

    @property
    def open_count(self) -> int:
        """Connections, bound or not."""
        return len(self._connections)

    @property
    def bound_count(self) -> int:
        """Connections with a session."""
        return len(self._by_session)

    # --- one connection ---

    async def serve(self, request: web.Request) -> web.StreamResponse:
        """`GET /v1/participant`."""
        from coordinator.runtime.http.access import PARTICIPANT_KEY
        from coordinator.runtime.http.command_log import REFUSAL_KEY

        self.admit()
        socket = web.WebSocketResponse(max_msg_size=CONTROL_BYTES_MAX, compress=False, autoping=True)
        if not socket.can_prepare(request):
            raise ApiError(400, "not-a-websocket", "this address accepts WebSocket upgrades only")
        await socket.prepare(request)
        moving = asyncio.Event()
        if request.transport is not None:
            Arrivals(request.transport, self._clock, moving.set)
        # `run_connection` takes the next number before anything else runs.
        keeper = asyncio.create_task(self._keep_alive(socket, self._numbers + 1, moving))
        try:
            ended = await self.run_connection(socket, bound_to=request.get(PARTICIPANT_KEY, ""))
        finally:
            keeper.cancel()
        if ended.closing == (CLOSE_REFUSED, "wrong-token"):
            request[REFUSAL_KEY] = "refused: it has registered as another participant"
        elif ended.closing is not None and ended.closing[0] == CLOSE_FOREIGN_SESSION:
            request[REFUSAL_KEY] = f"refused: {ended.closing[1]}"
        return socket

    async def _keep_alive(self, socket: web.WebSocketResponse, number: int, moving: asyncio.Event) -> None:
        """Extend timeouts while a large message is arriving, and send pongs so that the peer does the same."""
        silence: asyncio.Timeout | None = None
        while await moving.wait():
            moving.clear()
            connection = self._connections.get(number)
            if connection is None:
                return
            # Each message is awaited with a new time limit. The same one again means that one message takes long.
            before = silence
            silence = connection.silence
            if silence is not None and silence is before and not silence.expired():
                until = asyncio.get_running_loop().time() + HANDSHAKE_SECONDS_MAX
                silence.reschedule(max(silence.when() or 0, until))
                if connection.session:
                    self.asks.wait_longer(connection.session, until)
                    self.still_sending(connection.session)
            with contextlib.suppress(OSError, RuntimeError):  # the reader notices the end
                await socket.pong()

    def admit(self) -> None:
        """Check that another connection can be accepted.

        Raises:
            ApiError: 503, if the coordinator is shutting down or at its limit.
        """
        if self._ending:
            raise ApiError(503, "ending", "this coordinator is shutting down")
        waiting = len(self._connections) - len(self._by_session)
        if waiting >= HANDSHAKES_MAX or len(self._connections) >= PARTICIPANTS_MAX + HANDSHAKES_MAX:
            self.counts["full"] += 1
            raise ApiError(503, "full", "too many connections", "try again in a second", headers={"Retry-After": "1"})

    async def run_connection(self, socket: Socket, *, bound_to: str) -> Connection:
        """Serve one connection until it closes.

        Args:
            socket: An open socket, which is closed on return.
            bound_to: The only participant that may register on it; "": any.
        """
        self._numbers += 1
        connection = Connection(self._numbers, self._clock(), bound_to=bound_to)
        self._connections[connection.id] = connection
        self.counts["opened"] += 1
        self._listener.connection_opened(connection.id)
        writer = asyncio.create_task(self._write(socket, connection))
        try:
            await self._read(socket, connection)
        finally:
            # Nothing more is read: one side has closed, or the peer broke a rule. Queued messages are still sent.
            self._forget(connection)
            connection.close(1000, "")
            try:
                async with asyncio.timeout(WRITE_SECONDS_MAX):
                    await writer
            finally:
                writer.cancel()
        return connection

    def _forget(self, connection: Connection) -> None:
        del self._connections[connection.id]
        self._encoder.forget(connection.id)
        if self._by_session.get(connection.session) is connection:
            del self._by_session[connection.session]
            self.work.remove(connection.session)
            self.asks.session_lost(connection.session)
        self._listener.connection_lost(connection.id, (connection.closing or (0, ""))[1] or "closed by the peer")

    async def _write(self, socket: Socket, connection: Connection) -> None:
        try:
            while (data := await connection.next_outgoing()) is not None:
                async with asyncio.timeout(WRITE_SECONDS_MAX + seconds_for(len(data))):
                    await socket.send_bytes(data)
                if armed():
                    _pass_sent(data)
        except ConnectionError, TimeoutError, RuntimeError:
            # aiohttp raises RuntimeError for a write to a socket that is being closed.
            connection.close(CLOSE_TOO_SLOW, "commands cannot be delivered")
        code, reason = connection.closing or (1000, "")
        if code == CLOSE_TOO_SLOW:
            self.counts["too_slow"] += 1
        await socket.close(code=code, message=reason.encode()[:120])

    async def _read(self, socket: Socket, connection: Connection) -> None:
        deadline = self._clock() + HANDSHAKE_SECONDS_MAX
        while connection.closing is None:
            try:
                async with asyncio.timeout(max(0.0, deadline - self._clock())) as connection.silence:
                    received = await socket.receive()
            except TimeoutError:
                self._give_up(connection)
                return
            finally:
                connection.silence = None
            if received.type in {aiohttp.WSMsgType.CLOSE, aiohttp.WSMsgType.CLOSING, aiohttp.WSMsgType.CLOSED}:
                return
            if received.type is aiohttp.WSMsgType.ERROR:
                self.counts["malformed"] += 1
                return
            if not self._take(connection, received.data if received.type is aiohttp.WSMsgType.BINARY else None):
                return
            bound = connection.session != 0
            deadline = self._clock() + (IDLE_SECONDS_MAX if bound else ANSWER_SECONDS_MAX)

    def _give_up(self, connection: Connection) -> None:
        if connection.session != 0:
            connection.close(CLOSE_IDLE, "no message for too long")
        else:
            self.counts["handshake"] += 1
            connection.close(CLOSE_HANDSHAKE, "not registered in time")

    def _take(self, connection: Connection, data: object) -> bool:
        """Validate and dispatch one message. Returns False if the connection is closing."""
        if not connection.may_receive(self._clock()):
            self.counts["flood"] += 1
            connection.close(CLOSE_FLOOD, f"more than {MESSAGES_PER_SECOND} messages a second")
            return False
        if not isinstance(data, bytes):
            return self._malformed(connection, "only binary messages are accepted")
        try:
            message = decode_from_participant(data)
        except MalformedFrame as error:
            return self._malformed(connection, str(error))
        if isinstance(message, Register):
            return self._take_register(connection, message)
        if connection.session == 0:
            if not connection.participant:
                return self._malformed(connection, "the first message must be a registration")
            # `Registered` has not arrived yet. A peer that names a session before that has made it up.
            return self._foreign(connection, message.session)
        if message.session != connection.session:
            return self._foreign(connection, message.session)
        if isinstance(message, Ingested | Inspected | Consulted):
            if self.asks.answered(message) or connection.unanswered:
                connection.was_asked_for()
            return True
        if isinstance(message, CallsAnswered):
            for request, call in message.calls:
                if (call.participant, call.session) == (connection.participant, connection.session):
                    self.answered_now().add(request, call)
            return True
        if isinstance(message, AskTasks):
            self.task_asks(connection.id, message)
            return True
        if isinstance(message, AskCallbacks):
            for session in sorted(self._by_session.keys() & message.peer_sessions):
                self._by_session[session].put(encode_control(DialPeer(peer=connection.participant)))
            return True
        if isinstance(message, AskRevoked):
            if (revoked := self.on_revocation_request(connection.participant, message)) is not None:
                connection.put(encode_control(revoked))
            return True
        if isinstance(message, Heartbeat):
            self.waiting.on_heartbeat(connection.participant, message)
            self._take_alerts(connection, message.alerts)
            connection.restart = message.restart or None
            connection.sources = (message.sources or ())[:SPLITS_LISTED_MAX]
            if self._by_session.get(connection.session) is connection:
                self.work.report(connection.session, message.work or Work(), self._clock())
            connection.ending = message.ending
            connection.workspaces = message.workspaces
        self._listener.message_arrived(connection.id, message)
        return connection.closing is None

    def _take_alerts(self, connection: Connection, alerts: Alerts) -> None:
        if alerts != connection.alerts:
            connection.alerts = bounded(alerts)
            self._notify_alerts(connection.participant, connection.session)

    def _take_register(self, connection: Connection, message: Register) -> bool:
        if connection.participant:
            return self._malformed(connection, "registered twice on one connection")
        # A recovery worker may use its host's token. The leader accepts it only if it asked that host to start one.
        names = message.participant, message.stands_in or message.participant
        if connection.bound_to and not any(is_named(name, connection.bound_to) for name in names):
            text = f"this token is {connection.bound_to}'s"
            log.warning("connection %d: %s, not %a's", connection.id, text, message.participant[:64])
            self.send(connection.id, RegisterRefused(code="wrong-token", sentence=text))
            return False
        connection.participant = message.participant or "?"
        self._listener.message_arrived(connection.id, message)
        return connection.closing is None

    def _malformed(self, connection: Connection, problem: str) -> bool:
        self.counts["malformed"] += 1
        if self.counts["malformed"] <= 100 or self.counts["malformed"] % 1_000 == 0:
            log.warning("connection %d (%a) closed: %a", connection.id, connection.participant[:64], problem[:200])
        connection.close(CLOSE_MALFORMED, ascii(problem)[1:-1])
        return False

    def _foreign(self, connection: Connection, session: int) -> bool:
        self.counts["foreign_session"] += 1
        log.warning(
            "connection %d (%a) sent a message for session %d, which it does not own",
            connection.id,
            connection.participant[:64],
            session,
        )
        connection.close(CLOSE_FOREIGN_SESSION, f"session {session} is not this connection's")
        return False


def _pass_sent(data: bytes) -> None:
    """Trigger the failpoint for a sent command, whose type tag is in its first bytes."""
    head = data[:32]
    if b"start-epoch" in head:
        fp("order.sent")
    elif b"epoch-committed" in head:
        fp("commit.announced")
    elif b"\xa7restore" in head:
        fp("restore.sent")
