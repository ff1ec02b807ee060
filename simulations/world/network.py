"""The simulated network between participants: TCP-like streams, or a message broker.

Streams: each direction has one connection, opened by the source. Frames arrive in order. When a connection is cut,
possibly mid-frame, nothing after that point arrives. A partition holds frames back, as TCP does, and breaks the
connection if it lasts too long. A half-open connection drops frames until one end notices.

Broker: there are no connections, and faults can duplicate, reorder or lose frames.

The network keeps past frames, so that faults can replay them or derive forged ones.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final

from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import Prng, stream

if TYPE_CHECKING:
    from collections.abc import Mapping

    from simulations.cluster.participant import ParticipantProcess
    from simulations.options import Options
    from simulations.world.event_queue import World
    from simulations.world.probes import Probes

REDIAL_NS: Final = 50 * MS
CONNECTION_TIMEOUT_NS: Final = 6 * SECOND
"""A connection breaks if it can carry nothing for this long."""
REMEMBERED: Final = 32


class Pipe:
    """One direction between two participants."""

    __slots__ = (
        "blocked",
        "connected",
        "cut_next",
        "dialing",
        "duplicate",
        "first",
        "first_wanted",
        "generation",
        "half_open",
        "held",
        "last_at",
        "lose",
        "old",
        "random",
        "reorder",
        "slow",
        "source",
        "target",
        "threshold",
    )

    def __init__(self, source: str, target: str, random: Prng) -> None:
        self.source = source
        self.target = target
        self.random = random
        self.connected: ParticipantProcess | None = None
        """The source process that holds the connection, or None while disconnected."""
        self.dialing = False
        self.generation = 0
        """Number of the connection. Frames of an earlier one may still arrive, up to `threshold`."""
        self.threshold = 0
        self.last_at = 0
        self.blocked = 0
        """How many partitions block it."""
        self.held: list[tuple[int, bytes]] = []
        self.half_open = 0
        self.slow = 0
        """Added to the latency, ns."""
        self.duplicate = 0
        self.reorder = 0
        self.lose = 0
        """Probabilities, per 1,000 frames, of duplication, reordering and loss."""
        self.old: deque[bytes] = deque(maxlen=REMEMBERED)
        """The newest frames."""
        self.first: deque[bytes] = deque(maxlen=REMEMBERED)
        """The first frames of each connection. After a restart their sequence numbers are used again."""
        self.first_wanted = 0
        self.cut_next = False
        """The connection will be cut in the middle of the next frame, so that only the beginning arrives."""


class Network:
    """The network of one world: all pipes."""

    def __init__(self, world: World, options: Options, probes: Probes) -> None:
        self._world = world
        self._options = options
        self._probes = probes
        self._pipes: dict[tuple[str, str], Pipe] = {}
        self.processes: dict[str, ParticipantProcess] = {}
        """Address -> the process currently listening there."""
        self.frames = 0
        self.zombies = 0
        """Probability, per 1,000, that a pipe redelivers old frames when one of its ends enters a topology."""
        self.takeover_until = 0
        """Until this time old frames are always redelivered, even after `heal`: a broker may have retained them."""

    def pipe(self, source: str, target: str) -> Pipe:
        """Return the pipe from one participant to another, creating it on first use."""
        pipe = self._pipes.get((source, target))
        if pipe is None:
            random = stream(self._options.seed, f"network:{source}->{target}")
            pipe = self._pipes[source, target] = Pipe(source, target, random)
        return pipe

    def pipes(self) -> list[Pipe]:
        """All pipes that were ever used."""
        return list(self._pipes.values())

    # --- what a transport does ----------------------------------------------------------------------------------------

    def set_peers(self, process: ParticipantProcess, peers: Mapping[str, str]) -> None:
        """Connect a process to its peers, and disconnect it from former ones."""
        if self.zombies or self._world.now < self.takeover_until:
            self._late_frames(process.name)
        for peer in peers:
            pipe = self.pipe(process.name, peer)
            if pipe.connected is not process:
                self._dial(pipe, process, 0)
        for pipe in self.pipes():
            if pipe.connected is process and pipe.target not in peers:
                self._break(pipe, "no peer any more")

    def send(self, process: ParticipantProcess, target: str, frame: bytes) -> None:
        """Send a frame."""
        pipe = self.pipe(process.name, target)
        if pipe.connected is not process:
            self._probes.hit("network.not_connected")
            return
        self.frames += 1
        pipe.old.append(frame)
        if pipe.cut_next:
            pipe.cut_next = False
            self._probes.hit("network.cut_mid_frame")
            beginning = frame[: pipe.random.below(len(frame))]
            self._world.after(self._options.latency_ns, pipe.random, self._inject, target, beginning)
            self._world.at(
                process.now, pipe.random, self._break_if_current, pipe, pipe.generation, "cut in the middle of a frame"
            )
            return
        if pipe.first_wanted:
            pipe.first_wanted -= 1
            pipe.first.append(frame)
        if pipe.half_open:
            self._probes.hit("network.half_open_loss")
            return
        options = self._options
        random = pipe.random
        at = process.now + options.latency_ns + pipe.slow + random.next() % (options.jitter_ns + 1)
        if options.broker:
            if pipe.lose and random.chance(pipe.lose, 1000):
                self._probes.hit("network.lost")
                return
            if pipe.reorder and random.chance(pipe.reorder, 1000):
                at += random.below(40 * MS)
                self._probes.hit("network.reordered")
            elif not pipe.reorder:
                at = max(at, pipe.last_at + 1)
                pipe.last_at = at
            if pipe.duplicate and random.chance(pipe.duplicate, 1000):
                self._probes.hit("network.duplicated")
                self._world.at(at + random.below(200 * MS), random, self._arrive, pipe, pipe.generation, frame)
        else:
            at = max(at, pipe.last_at + 1)
            pipe.last_at = at
        self._world.at(at, random, self._arrive, pipe, pipe.generation, frame)

    def _arrive(self, pipe: Pipe, generation: int, frame: bytes) -> None:
        if generation != pipe.generation and self._world.now > pipe.threshold:
            self._probes.hit("network.cut_in_flight")
            return
        if pipe.blocked:
            if self._options.broker:
                self._probes.hit("network.blocked_loss")
            else:
                pipe.held.append((generation, frame))
            return
        target = self.processes.get(pipe.target)
        if target is None or not target.alive:
            return
        target.enter(target.frame_received, frame)

    def _late_frames(self, name: str) -> None:
        """Deliver frames of earlier processes just as a new one starts, as a broker's queue or a slow route would."""
        rate = 1000 if self._world.now < self.takeover_until else self.zombies
        for pipe in self.pipes():
            if name in (pipe.source, pipe.target) and pipe.random.chance(rate, 1000):
                self._probes.hit("network.zombie_frames")
                for frame in pipe.first:
                    self._world.after(pipe.random.below(60 * MS), pipe.random, self._inject, pipe.target, frame)

    # --- connections --------------------------------------------------------------------------------------------------

    def _dial(self, pipe: Pipe, process: ParticipantProcess, attempt: int) -> None:
        if pipe.dialing:
            return
        pipe.dialing = True
        delay = self._options.latency_ns * 2 + pipe.random.below(REDIAL_NS << min(attempt, 4))
        self._world.after(delay, pipe.random, self._dialed, pipe, process, attempt)

    def _dialed(self, pipe: Pipe, process: ParticipantProcess, attempt: int) -> None:
        pipe.dialing = False
        current = self.processes.get(pipe.source)
        if current is None or not current.alive:
            return
        if current is not process:
            process = current
            attempt = 0
        if pipe.connected is process or pipe.target not in process.peers:
            return
        target = self.processes.get(pipe.target)
        if not self._options.broker and (target is None or not target.alive or pipe.blocked):
            self._dial(pipe, process, attempt + 1)
            return
        pipe.connected = process
        pipe.half_open = 0
        pipe.first_wanted = 4
        pipe.generation += 1
        pipe.last_at = max(pipe.last_at, self._world.now)
        process.enter(process.peer_connected, pipe.target)

    def _break(self, pipe: Pipe, reason: str, *, survivors_ns: int = 0) -> None:
        """End a connection. Frames that are on their way arrive only if they do so within `survivors_ns`."""
        process = pipe.connected
        if process is None:
            return
        pipe.connected = None
        pipe.threshold = self._world.now + survivors_ns
        pipe.generation += 1
        pipe.held.clear()
        pipe.half_open = 0
        if process.alive:
            process.enter(process.peer_disconnected, pipe.target, reason)
            self._dial(pipe, process, 0)

    def died(self, process: ParticipantProcess) -> None:
        """Break a dead process's outgoing connections now, and its incoming ones after the network latency."""
        for pipe in self.pipes():
            if pipe.connected is process:
                pipe.connected = None
                pipe.threshold = self._world.now + pipe.random.below(self._options.latency_ns * 2)
                pipe.generation += 1
                pipe.held.clear()
            elif pipe.target == process.name and pipe.connected is not None and not self._options.broker:
                self._world.after(
                    self._options.latency_ns,
                    pipe.random,
                    self._break_if_current,
                    pipe,
                    pipe.generation,
                    "reset by peer",
                )

    def _break_if_current(self, pipe: Pipe, generation: int, reason: str) -> None:
        if pipe.generation == generation:
            self._break(pipe, reason)

    # --- faults -------------------------------------------------------------------------------------------------------

    def cut(self, one: str, other: str) -> bool:
        """Break both directions, now or during the next frame. A random part of the in-flight frames still arrives."""
        was_connected = False
        for pipe in (self.pipe(one, other), self.pipe(other, one)):
            if pipe.connected is not None:
                was_connected = True
                survivors = pipe.random.below(2 * (self._options.latency_ns + self._options.jitter_ns + pipe.slow))
                if not self._options.broker and pipe.random.chance(1, 2):
                    pipe.cut_next = True
                    continue
                self._break(pipe, "cut", survivors_ns=survivors)
        return was_connected

    def block(self, source: str, target: str) -> None:
        """Begin a partition in one direction."""
        pipe = self.pipe(source, target)
        pipe.blocked += 1
        if not self._options.broker:
            self._world.after(CONNECTION_TIMEOUT_NS, pipe.random, self._time_out, pipe, pipe.generation)

    def unblock(self, source: str, target: str) -> None:
        """End a partition: frames that were held back arrive."""
        pipe = self.pipe(source, target)
        pipe.blocked -= 1
        if not pipe.blocked and pipe.held:
            held = pipe.held
            pipe.held = []
            self._probes.hit("network.held")
            for generation, frame in held:
                pipe.last_at = max(self._world.now + self._options.latency_ns, pipe.last_at) + 1
                self._world.at(pipe.last_at, pipe.random, self._arrive, pipe, generation, frame)

    def _time_out(self, pipe: Pipe, generation: int) -> None:
        if pipe.blocked and pipe.generation == generation:
            self._probes.hit("network.patience_over")
            self._break(pipe, "timed out")

    def half_open(self, source: str, target: str, for_ns: int) -> bool:
        """Drop frames silently for `for_ns`, then break the connection."""
        pipe = self.pipe(source, target)
        if pipe.connected is None or self._options.broker:
            return False
        pipe.half_open = 1
        self._world.after(for_ns, pipe.random, self._break_if_current, pipe, pipe.generation, "no answer")
        return True

    def replay(self, source: str, target: str, count: int) -> bool:
        """Deliver old frames of a pipe again, also those of old sessions."""
        pipe = self.pipe(source, target)
        old = [*pipe.first, *list(pipe.old)[-8:]]
        for _ in range(min(count, len(old))):
            frame = old[pipe.random.below(len(old))]
            self._world.after(pipe.random.below(20 * MS), pipe.random, self._inject, target, frame)
        return bool(old)

    def forge(self, source: str, target: str, count: int) -> bool:
        """Deliver frames forged without the key: genuine ones that are truncated, extended or have a flipped bit."""
        pipe = self.pipe(source, target)
        random = pipe.random
        old = list(pipe.old)
        for _ in range(count if old else 0):
            frame = bytearray(old[random.below(len(old))])
            damage = random.below(4)
            if damage == 0:
                del frame[random.below(len(frame)) :]
            elif damage == 1:
                frame += bytes(1 + random.below(64))
            else:
                position = random.below(len(frame))
                frame[position] ^= 1 << random.below(8)
            self._world.after(random.below(20 * MS), random, self._inject, target, bytes(frame))
        return bool(old)

    def _inject(self, target: str, frame: bytes) -> None:
        process = self.processes.get(target)
        if process is not None and process.alive:
            process.enter(process.frame_received, frame)

    def heal(self) -> None:
        """End all faults."""
        self.zombies = 0
        for pipe in self.pipes():
            pipe.cut_next = False
            pipe.slow = pipe.duplicate = pipe.reorder = pipe.lose = 0
            if pipe.half_open:
                self._break(pipe, "no answer")
            while pipe.blocked:
                self.unblock(pipe.source, pipe.target)
