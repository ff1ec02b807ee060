"""Checks that undo, redo and copy produce exactly the requested state, atomically across agents (invariant I63).

Each desk agent of the `undo` workload appends the jobs that it handles to its `seen` list, from which its other fields
can be derived. Jobs may be forwarded along a route of desks, or set a timer. A cause and its effect must be undone
together; `move` is the command that applies an undo or redo to such a downstream desk.
"""

# ruff: noqa: ANN401 - the workload's desks

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import msgspec

from protocol.calls import UNDO_PREFIX
from simulations.world.state_forms import AwaitingForms, StateForms, agent_fields
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from protocol.envelope import Envelope
    from simulations.world.probes import Probes

PASSED: Final = "+"
ALARM: Final = "a"
RANG: Final = "!"
"""Job name suffixes: the job was forwarded, sets a timer, or is that timer's message."""


class UndoOracle(AwaitingForms):
    """Compares each desk before and after a command. With `cancels`, a sent message may never be handled."""

    probes: Probes

    def __init__(self, *, cancels: bool) -> None:
        super().__init__()
        self.cancels = cancels
        self.routes: dict[str, tuple[str, ...]] = {}
        self._turns: dict[object, tuple[Envelope, list[str]]] = {}
        self._undos: list[tuple[str, list[str], list[str]]] = []
        self._wrong: list[str] = []

    def stored(self, fields: dict[str, Any]) -> bytes:
        return StateForms.stored(self, fields)

    def of(self, agent: Any) -> bytes:
        return msgspec.msgpack.encode(agent_fields(agent))

    def turn_begins(self, host: Any) -> None:
        super().turn_begins(host)
        self._turns[host.agent] = host.mailbox[0][0], getattr(host.agent, "seen", [])

    def _check_fields(self, desk: Any) -> None:
        seen = desk.seen
        actual = dict(desk.places), getattr(desk, "last", None), [entry[:20] for entry in desk.restores if entry]
        expected = {name: index for index, name in enumerate(seen)}, seen[-1] if seen else None, ["-" * 20, *seen]
        if actual != expected or len(seen) != len(set(seen)):
            self._wrong.append(f"{desk.id} has seen {seen}, and its other fields are {actual}")

    def moved(self, desk: Any) -> None:
        """Check a desk that an undo, redo, move or copy command has just changed."""
        (message, before), after = self._turns[desk], desk.seen
        verb = message.type.removeprefix(UNDO_PREFIX)
        command = msgspec.msgpack.decode(message.body)
        self.probes.hit(f"undo.{verb}")
        self._check_fields(desk)
        if verb == "copy":
            correct = command["before"] not in after and not before
        elif verb == "redo" or (verb == "move" and command["places"][0]["first"] is None):
            correct = (desk.id, after, before) in self._undos
        else:
            self._undos.append((desk.id, before, after))
            correct = after == before[: len(after)] and (self.cancels or after != before)
            if command.get("before") in before:
                correct &= len(after) == before.index(command["before"])
            if verb == "move":
                correct &= all(job.endswith(PASSED) for job in before[len(after) :])
        if not correct:
            self._wrong.append(f"{verb} {command} has brought {desk.id} from {before} to {after}")

    def check_end(self, desks: list[Any]) -> None:
        """Check the final states, and raise `Violation` for the first problem of the run."""
        seen = {desk.id: desk.seen for desk in desks}
        for desk in desks:
            self._check_fields(desk)
        pairs = [
            (route[hop], job + PASSED * hop, route[hop + 1], job + PASSED * (hop + 1))
            for job, route in self.routes.items()
            for hop in range(len(route) - 1)
        ]
        pairs += [(desk, job, desk, job + RANG) for job in self.routes if job.endswith(ALARM) for desk in seen]
        for sender, cause, target, effect in pairs:
            sent = cause in seen[sender]
            handled = effect in seen[target]
            if sent != handled and (handled or not self.cancels):
                self._wrong.append(f"of {cause} at {sender} and {effect} at {target}, only one stands: {seen}")
        if self._wrong:
            raise Violation("I63", self._wrong[0])
