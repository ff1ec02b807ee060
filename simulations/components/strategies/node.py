"""A participant in the comparison of checkpointing strategies.

It runs one turn at a time, and executes the effects of its strategy's state machine. A job is an external input that
travels between participants, one turn per hop. One simulated turn represents ``world.batch`` real turns.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING

from simulations.components.strategies.machines.base import (
    OUTSIDE,
    Append,
    Arrived,
    Block,
    Checkpoint,
    Cut,
    Delivering,
    Event,
    Handled,
    Marker,
    Message,
    Restore,
    Send,
    State,
    Store,
    Synced,
    Unblock,
)

if TYPE_CHECKING:
    from simulations.components.strategies.world import World


class Node:
    """A participant with its store and its log."""

    def __init__(self, world: World, me: int) -> None:
        self._world = world
        self._costs = world.setup.costs
        self._member = world.setup.traffic.members[me]
        self._message_bytes = world.setup.traffic.message_bytes * world.batch
        self._change_bytes = self._member.change_bytes * world.batch
        count = len(world.topology.targets)
        self.me = me
        self.state = State(0, 0, (0,) * (count + 1), (0,) * count)
        self.checkpoints = [Checkpoint(0, self.state)]
        self.writing: deque[Checkpoint] = deque()
        self.log: list[Handled] = []
        self.inputs: list[Message] = []
        self.machine = world.strategy(me, world.topology, self.checkpoints[0])
        self.down_until = 0.0
        self.store_free_at = 0.0
        self._generation = 0
        self._queues: dict[int, deque[Message]] = {}
        """Waiting messages by source. No queue is empty. The message of the running turn is still there."""
        self._blocked: set[int] = set()
        self._blocked_since: float | None = None
        self._running: Message | None = None
        self._turns_begun = 0
        self._busy_until = 0.0
        self._cut = self.state
        self._changed_bytes = 0
        self._unsynced: list[Handled] = []

    def later(self, at: float, action: Callable[..., None], *arguments: object) -> None:
        """Schedule an action, which is dropped if the participant rolls back first."""
        self._world.at(at, self._if_alive, self._generation, action, arguments)

    def _if_alive(self, generation: int, action: Callable[..., None], arguments: tuple[object, ...]) -> None:
        if generation == self._generation:
            action(*arguments)
            self.work()

    def receive(self, item: Message | Marker) -> None:
        """Receive a channel item or an external input."""
        if isinstance(item, Message):
            self._queues.setdefault(item.source, deque()).append(item)
        if item.source != OUTSIDE:
            self.dispatch(Arrived(item))

    def work(self) -> None:
        """Start a turn if none is running. The oldest job goes first, so redone work keeps its pattern."""
        if self._running is not None or not self._queues:
            return
        world = self._world
        begin = max(world.now, self._busy_until)
        if self._blocked_since is not None:
            world.overhead.pause += max(0, world.now - self._blocked_since)
        ready = [queue[0] for source, queue in self._queues.items() if source not in self._blocked]
        self._blocked_since = None if ready else begin
        if ready:
            self._running = message = min(ready, key=lambda candidate: candidate.job)
            self._busy_until = begin + world.script.jobs[message.job].hops[message.hop].seconds
            self._turns_begun += 1
            self.later(self._busy_until, self._end_turn, self._turns_begun)

    def _end_turn(self, turn: int) -> None:
        world = self._world
        message = self._running
        if message is None or turn != self._turns_begun:
            return
        if world.now < self._busy_until:  # a pause has extended the turn
            self.later(self._busy_until, self._end_turn, turn)
            return
        self.dispatch(Delivering(message))
        self._running = None
        self._queues[message.source].popleft()
        if not self._queues[message.source]:
            del self._queues[message.source]
        hops = world.script.jobs[message.job].hops
        hop = message.hop + 1
        target = hops[hop].who if hop < len(hops) else None
        self.state = state = self.state.after(message, target)
        world.handled(message, state.digest)
        sends = None if target is None else Message(self.me, target, state.sent[target], message.job, hop, state.digest)
        self.dispatch(Handled(message, sends))

    def dispatch(self, event: Event) -> None:
        """Give the machine an event, and carry out its effects."""
        world = self._world
        for effect in self.machine.step(event, world.now):
            match effect:
                case Send(item, piggyback_bytes):
                    if piggyback_bytes:
                        world.overhead.piggyback_bytes += piggyback_bytes * world.batch
                        self._pause(piggyback_bytes * world.batch / self._costs.encoded_per_second)
                    world.transmit(item)
                case Append(turn):
                    self._write(self._logged_bytes(turn))
                    self._unsynced.append(turn)
                    if len(self._unsynced) == 1:
                        self._sync()
                case Cut(forced):
                    changed = (self.state.turns - self._cut.turns) * self._change_bytes
                    self._cut, self._changed_bytes = self.state, min(changed, self._member.state_bytes)
                    world.overhead.checkpoints += 1
                    world.overhead.forced += forced
                    self._pause(self._costs.cut)
                case Store():
                    self._store(effect)
                case Block(source):
                    self._blocked.add(source)
                case Unblock():
                    self._blocked.clear()
            world.watch(self.me, effect)

    def _pause(self, seconds: float) -> None:
        self._busy_until = max(self._busy_until, self._world.now) + seconds
        self._world.overhead.pause += seconds

    def _write(self, size: int) -> float:
        """Count and encode bytes. Returns how long that takes."""
        self._world.overhead.written_bytes += size
        seconds = size / self._costs.encoded_per_second
        self._pause(seconds)
        return seconds

    def _store(self, effect: Store) -> None:
        costs = self._costs
        now = self._world.now
        size = costs.checkpoint_bytes + self._changed_bytes + len(effect.messages) * self._message_bytes
        encoded_at = now + self._write(size)
        self.store_free_at = max(encoded_at, self.store_free_at) + costs.store + size / costs.stored_per_second
        self.writing.append(Checkpoint(effect.number, self._cut, effect.messages, effect.clock))
        self.later(self.store_free_at, self._stored, self.writing[-1], now)

    def _stored(self, checkpoint: Checkpoint, began: float) -> None:
        if self.writing and self.writing[0] is checkpoint:  # else a recovery has waited for it
            self.checkpoints.append(self.writing.popleft())
            self._world.stored(began)

    def _logged_bytes(self, turn: Handled) -> int:
        return self._change_bytes + self._message_bytes * (1 if turn.sends is None else 2)

    def _sync(self) -> None:
        """Write all waiting turns in one go."""
        seconds = self._costs.sync + sum(map(self._logged_bytes, self._unsynced)) / self._costs.stored_per_second
        self.later(self._world.now + seconds, self._synced, len(self._unsynced))

    def _synced(self, count: int) -> None:
        turns = self._unsynced[:count]
        self._unsynced = self._unsynced[count:]
        self.log += turns
        for turn in turns:
            self.dispatch(Synced(turn))
        if self._unsynced:
            self._sync()

    # --- recovery ---------------------------------------------------------------------------------------------------

    def roll_back(self, restore: Restore) -> float:
        """Roll back to this state, and return how long it takes to load."""
        world = self._world
        costs = self._costs
        checkpoint, self.state = restore
        self._generation += 1
        self.checkpoints = [stored for stored in self.checkpoints if stored.number <= checkpoint.number]
        self.machine = world.strategy(self.me, world.topology, checkpoint)
        self.writing.clear()
        self._unsynced.clear()
        self._blocked.clear()
        self._running = self._blocked_since = None
        self._busy_until = max(world.now, self.down_until)
        self.store_free_at = world.now
        self._cut = checkpoint.state
        redelivered = self.inputs[self.state.handled[OUTSIDE] :]
        self._queues = {OUTSIDE: deque(redelivered)} if redelivered else {}
        replayed = self.log[checkpoint.state.turns :]
        size = self._member.state_bytes + sum(map(self._logged_bytes, replayed))
        return costs.store + size / costs.stored_per_second + len(replayed) * world.batch * costs.replay

    def empty_channel(self, source: int) -> None:
        """Drop the waiting messages of one source."""
        self._queues.pop(source, None)

    def resume(self, at: float) -> None:
        """Resume at this time, after recovery has refilled the channels. Abandon a turn whose message is gone."""
        world = self._world
        running = self._running
        paused_until = max(world.now, self.down_until)
        if running is not None and running not in self._queues.get(running.source, ()):
            self._running = None
            self._busy_until = paused_until
        if at > paused_until:
            world.losses.seconds += at - paused_until
            self._busy_until = at + max(0, self._busy_until - paused_until)
            self.down_until = at
        self.work()
