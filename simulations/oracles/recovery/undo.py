"""I63: an undo, a redo or a copy gives exactly the state that it names, and agents go together or not at all."""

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
"""How the name of a job ends if it was passed on, if it sets a timer, and if it is that timer."""


class UndoJudge(AwaitingForms):
    """It sees each turn begin. With `cancels`, a message may be sent and never handled."""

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
        found = dict(desk.places), getattr(desk, "last", None), [each[:20] for each in desk.restores if each]
        wanted = {name: at for at, name in enumerate(seen)}, seen[-1] if seen else None, ["-" * 20, *seen]
        if found != wanted or len(seen) != len(set(seen)):
            self._wrong.append(f"{desk.id} has seen {seen}, and its other fields are {found}")

    def moved(self, desk: Any) -> None:
        """An order has changed a desk."""
        (message, before), after = self._turns[desk], desk.seen
        verb, order = message.type.removeprefix(UNDO_PREFIX), msgspec.msgpack.decode(message.body)
        self.probes.hit(f"undo.{verb}")
        self._check_fields(desk)
        if verb == "copy":
            right = order["before"] not in after and not before
        elif verb == "redo" or (verb == "move" and order["places"][0]["first"] is None):
            right = (desk.id, after, before) in self._undos
        else:
            self._undos.append((desk.id, before, after))
            right = after == before[: len(after)] and (self.cancels or after != before)
            if order.get("before") in before:
                right &= len(after) == before.index(order["before"])
            if verb == "move":
                right &= all(each.endswith(PASSED) for each in before[len(after) :])
        if not right:
            self._wrong.append(f"{verb} {order} has brought {desk.id} from {before} to {after}")

    def check_end(self, desks: list[Any]) -> None:
        """All is quiet. Raises `Violation`."""
        seen = {desk.id: desk.seen for desk in desks}
        for desk in desks:
            self._check_fields(desk)
        pairs = [
            (route[at], job + PASSED * at, route[at + 1], job + PASSED * (at + 1))
            for job, route in self.routes.items()
            for at in range(len(route) - 1)
        ]
        pairs += [(desk, job, desk, job + RANG) for job in self.routes if job.endswith(ALARM) for desk in seen]
        for sender, cause, target, effect in pairs:
            sent, handled = cause in seen[sender], effect in seen[target]
            if sent != handled and (handled or not self.cancels):
                self._wrong.append(f"of {cause} at {sender} and {effect} at {target}, only one stands: {seen}")
        if self._wrong:
            raise Violation("I63", self._wrong[0])
