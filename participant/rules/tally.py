"""Adds up a `Quantity` in one epoch. No I/O.

`protocol.offline.totals` reads the agents, and decides which messages count. The user's classes and functions run here.
"""

# ruff: noqa: SLF001 - a quantity's members are private only to keep them out of its public API

from __future__ import annotations

from collections.abc import Iterable
from decimal import Decimal
from typing import Any

from participant.agents.agent import Agent, field_value
from participant.agents.calls.answer_types import returned_by, schema_of
from participant.agents.messaging.message_types import nearest, subclasses_of
from participant.agents.messaging.messages import MessageRegistry
from participant.agents.persistence.loading import load_fields, needs_turn, scratch_agent
from participant.agents.persistence.migrations import SavedField
from participant.agents.versions.declared_state import declared_state
from participant.rules.quantity import Quantity, Total
from participant.state.fields import Value
from participant.state.history import MISSING
from protocol.epochs.contents import decode_value
from protocol.epochs.journal import DATA_FIELD
from protocol.errors import ConfigError, UndecodableMessage, describe
from protocol.offline.totals.amounts import Amount, amount_of, minus, plus
from protocol.offline.totals.movements import Movement, Movements, Part, Work
from protocol.offline.totals.shares import Holder, SavedState, Wanted


class Tally:
    """Adds up a quantity in one epoch. Give it the shares of all agents and the work in flight, then call `total`.

    Attributes:
        wanted: What to read.
    """

    def __init__(self, quantity: Quantity) -> None:
        self._quantity = quantity
        self._registry = MessageRegistry(quantity._types)
        self._registry.add_subclasses()
        types = frozenset(name for name, _ in self._registry.names())
        inputs = {kind: frozenset(filter(workflow.is_input, types)) for kind, workflow in quantity._workflows.items()}
        holders = {
            kind: _holder(cls, quantity._fields[cls], quantity._paths.get(cls, ()))
            for kind, cls in quantity._classes.items()
        }
        self.wanted = Wanted(holders, types, inputs)
        self._movements = Movements()
        self._in_states: Amount = 0
        self._parts: dict[Part, Amount] = {"on_the_way": 0, "in_open_turns": 0, "in_dead_letters": 0}

    def add(self, held: Amount | SavedState, work: Work | None = None) -> None:
        """Add the share of one agent, or of several."""
        if isinstance(held, SavedState):
            held = self._read_with_class(held)
        self._in_states = plus(self._in_states, held)
        if work is not None:
            self._count(self._movements.add(work))

    def total(self, epoch: int) -> Total:
        """Return the result."""
        self._count(self._movements.finish())
        value = self._in_states
        for amount in self._parts.values():
            value = plus(value, amount)
        types = self._quantity._number_types
        return Total(
            value=_typed(value, types),
            epoch=epoch,
            in_states=_typed(self._in_states, types),
            **{part: _typed(amount, types) for part, amount in self._parts.items()},
            not_counted=dict(sorted(self._movements.not_counted.items())),
            doubts=self._movements.doubts,
        )

    def _read_with_class(self, saved: SavedState) -> Amount:
        """Load a state as its host would. Nothing is saved."""
        cls = self._quantity._classes[saved.agent.partition("/")[0]]
        fields = {
            name: SavedField(field.shape, "msgpack", field.segments, field.removed, field.preserved, field.checked)
            for name, field in saved.fields.items()
        }
        try:
            agent = scratch_agent(cls, saved.agent)
            if needs_turn(agent, saved.version):
                why = "its migration is async, so it runs only when the agent gets a message"
            else:
                load_fields(agent, fields, saved.version, allowed=None)
                values = {name: field_value(agent, name) for name in self._quantity._fields[cls]}
                return amount_of({name: _plain(value) for name, value in values.items()})
        except Exception as error:  # noqa: BLE001 - migrations and validators may raise anything
            why = describe(error)
        self._movements.doubt(f"{saved.agent} cannot be read: {why}")
        return 0

    def _count(self, movements: Iterable[Movement]) -> None:
        for movement in movements:
            message = movement.message
            try:
                amount = self._amount(movement)
            except _Unknown as error:
                self._movements.doubt(f"{message.type} from {message.source} to {message.target} {error}")
            else:
                apply = minus if movement.part == "in_open_turns" else plus
                self._parts[movement.part] = apply(self._parts[movement.part], amount)

    def _amount(self, movement: Movement) -> Amount:
        """Return what handling a message adds. The errors of the user's function propagate."""
        sent = movement.message
        if not sent.version:
            raise _Unknown("is not in its sender's journal: it is too large, or an older release has sent it")
        try:
            message = self._registry.decode(sent.type, sent.version, sent.body)
        except UndecodableMessage as error:
            raise _Unknown(f"cannot be read: {error}") from None
        kind = sent.target.partition("/")[0]
        moves = self._quantity._moves | self._quantity._starts.get(kind, {})
        move = moves.get(nearest(self._registry.find(sent.type, sent.version).cls, moves))  # type: ignore[union-attr]
        if move is None:
            return 0  # its type is declared only as the input of another kind's workflow
        arguments = move.arguments(message)
        if move.needs_answer:
            if not movement.answer:
                raise _Unknown("moves an amount that depends on its answer, and no caller has one")
            arguments += (self._answer(kind, message, movement.answer),)
        change = move.change(*arguments)
        if not isinstance(change, int | Decimal | float):
            raise ConfigError("moves", f"the function for {sent.type} must return a number, not {change!r:.80}")
        try:
            return amount_of(change)
        except ValueError:
            raise _Unknown(f"moves {change}") from None

    def _answer(self, kind: str, message: object, data: bytes) -> object:
        """Decode an answer as its handler declares it, or else as plain data."""
        holder = self._quantity._classes.get(kind)
        classes: Iterable[Any] = subclasses_of(Agent) if holder is None else [holder]
        for cls in classes:
            handlers = cls.__cleancut_handlers__ if kind in cls.__cleancut_kinds__ else {}
            if (handled := nearest(type(message), handlers)) is not None:
                try:
                    return schema_of(returned_by(handlers[handled].function)).decode(data)
                except Exception as error:  # noqa: BLE001 - a class's own validation may raise anything
                    raise _Unknown(f"has an answer that cannot be read: {describe(error)}") from None
        return decode_value(data, "answer")


class _Unknown(Exception):
    """Completes a sentence about a message whose amount cannot be known."""


def _holder(cls: type[Agent], names: tuple[str, ...], paths: tuple[str, ...]) -> Holder:
    defaults = {}
    for name in names:
        spec = cls.__cleancut_fields__[name]
        default = spec.fresh_default() if isinstance(spec, Value) else MISSING
        defaults[name] = "0" if default is MISSING else str(amount_of(default))
    data_type = declared_state(cls).fields[DATA_FIELD] if paths else None
    return Holder(cls.state_version, defaults, frozenset(cls.__cleancut_fields__).difference(names), paths, data_type)


def _plain(value: Any) -> object:  # noqa: ANN401 - a field's value
    return dict(value.items()) if hasattr(value, "items") else value


def _typed(amount: Amount, types: set[type]) -> int | Decimal | float:
    if Decimal in types:
        return Decimal(amount)
    if float in types:
        return float(amount)
    return int(amount) if amount == int(amount) else amount
