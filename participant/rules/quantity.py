"""Declares something that agents move, such as money, and adds it up in one epoch. No I/O.

`protocol.offline.totals` reads the agents, and decides which messages count. The user's classes and functions run here.
"""

# ruff: noqa: SLF001 - a quantity's members are private only to keep them out of its public API

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Mapping
from decimal import Decimal
from types import UnionType
from typing import TYPE_CHECKING, Annotated, Any, Final, NamedTuple, Union, get_args, get_origin

from participant.agents.agent import Agent
from participant.agents.calls.answer_types import returned_by, schema_of
from participant.agents.messaging.message_types import is_message_type, nearest, subclasses_of
from participant.agents.messaging.messages import MessageRegistry
from participant.agents.persistence.loading import load_fields, needs_turn, scratch_agent
from participant.agents.persistence.migrations import SavedField
from participant.state.fields import Keyed, Value
from participant.state.history import MISSING
from protocol.calls import UNDO_FIELD
from protocol.epochs.contents import decode_value
from protocol.errors import ConfigError, Refused, UndecodableMessage, describe
from protocol.json_struct import FrozenJsonStruct
from protocol.offline.totals.amounts import amount_of, minus, plus
from protocol.offline.totals.movements import Movements
from protocol.offline.totals.shares import Holder, SavedState, Wanted

if TYPE_CHECKING:
    from protocol.offline.totals.amounts import Amount
    from protocol.offline.totals.movements import Movement, Part, Work

_QUOTED_MAX: Final = 3


class Total(FrozenJsonStruct, frozen=True):
    """The value of a `Quantity` in one epoch. Amounts have the type of its fields.

    Attributes:
        value: The sum of the four parts.
        epoch: The epoch's number.
        in_states: What the agents' fields hold.
        on_the_way: What the messages from finished turns will add, once they are handled.
        in_open_turns: Takes back what unfinished turns and workflows have already changed at other agents.
        in_dead_letters: As `on_the_way`, for messages that have failed, or came after the end of their workflow.
        not_counted: The number of unhandled messages that count as nothing, by type: outside input, scheduled messages,
            cancelled calls, and messages to the quantity's kinds whose type it does not declare.
        doubts: Why the value may be wrong. Without any, it is exact.
    """

    value: Any
    epoch: int
    in_states: Any
    on_the_way: Any
    in_open_turns: Any
    in_dead_letters: Any
    not_counted: dict[str, int]
    doubts: tuple[str, ...]


class _Move(NamedTuple):
    """How one type of message changes a quantity."""

    change: Callable[..., Any]
    arguments: Callable[[Any], tuple[Any, ...]]
    needs_answer: bool = False


class Quantity:
    """Something that agents hold and move, such as money or stock. `Client.total` and `EpochView.total` add it up.

    ::

        money = Quantity({Account: "balance"}, {Deposit: lambda m: m.cents, Withdraw: lambda m: -m.cents})

    Args:
        fields: An agent class -> the field that holds it, or a list of fields. A field is an int, a `Decimal` or a
            float. Of a `keyed` field or a dict, all values count.
        moves: A message type -> a function that returns what handling such a message adds to the total, with all that
            it causes. Leave out a type that only moves it between agents. A function with a second parameter also gets
            the handler's answer. The key may be a workflow, whose function gets the arguments after ``ctx``.

    Raises:
        ConfigError: A class has no such field or it holds no number, or a function does not fit its key.
    """

    def __init__(
        self, fields: Mapping[type[Agent], str | Iterable[str]], moves: Mapping[Any, Callable[..., Any]] | None = None
    ) -> None:
        if not _is_dict(fields) or not fields:
            raise ConfigError("fields", 'give a dict of agent classes and their fields, such as {Account: "balance"}')
        if moves is not None and not _is_dict(moves):
            raise ConfigError("moves", "give a dict of message types and functions: {Deposit: lambda m: m.cents}")
        self._fields = {cls: _field_names(cls, given) for cls, given in fields.items()}
        # A class also runs the agents of the kinds from which it was renamed.
        self._classes = {kind: cls for cls in self._fields for kind in cls.__cleancut_kinds__}
        self._holders = {kind: _holder(cls, self._fields[cls]) for kind, cls in self._classes.items()}
        self._moves: dict[Any, _Move] = {}
        self._starts: dict[str, dict[Any, _Move]] = {}
        """By a workflow's kind. Its input may also be a message that other agents handle differently."""
        self._workflows: dict[str, Any] = {}
        """The definition of each, by its kind."""
        for key, change in (moves or {}).items():
            self._declare(key, change)
        self._types = [*self._moves, *(start for starts in self._starts.values() for start in starts)]
        MessageRegistry(self._types)  # refuses two types with one name

    def __repr__(self) -> str:
        fields = (f"{cls.__name__}.{name}" for cls, names in self._fields.items() for name in names)
        return f"<quantity in {', '.join(fields)}>"

    def _declare(self, key: Any, change: Callable[..., Any]) -> None:  # noqa: ANN401 - a message type or a workflow
        name = getattr(key, "__name__", repr(key))
        if not callable(change):
            raise ConfigError("moves", f"give a function for {name}, such as lambda m: m.cents, not {change!r:.80}")
        definition = getattr(key, "definition", None) if isinstance(key, type) and issubclass(key, Agent) else None
        if definition is not None:
            parameters = [parameter.name for parameter in definition.parameters]
            if not _takes(change, len(parameters)):
                raise ConfigError(
                    "moves", f"the function for {name} must take its arguments: ({', '.join(parameters)})"
                )
            starts = dict.fromkeys(definition.input_types, _Move(change, _arguments_of(definition)))
            self._starts |= dict.fromkeys(key.__cleancut_kinds__, starts)
            self._workflows |= dict.fromkeys(key.__cleancut_kinds__, definition)
        elif not is_message_type(key):
            raise ConfigError("moves", f"{name:.80} is neither the class of a message nor a workflow")
        elif _takes(change, 1) or _takes(change, 2):
            self._moves[key] = _Move(change, lambda message: (message,), needs_answer=not _takes(change, 1))
        else:
            raise ConfigError("moves", f"the function for {name} must take the message, and may take the answer")


def _arguments_of(definition: Any) -> Callable[[Any], tuple[Any, ...]]:  # noqa: ANN401 - of a workflow
    """Return a function from a workflow's input message to all its arguments, with the defaults."""
    defaults = [parameter.default for parameter in definition.parameters]

    def arguments(message: object) -> tuple[Any, ...]:
        given = definition.arguments_in(message)
        return (*given, *defaults[len(given) :])

    return arguments


def _is_dict(given: object) -> bool:
    return isinstance(given, Mapping)


def _takes(function: Callable[..., Any], count: int) -> bool:
    try:
        inspect.signature(function).bind(*range(count))
    except TypeError:
        return False
    except ValueError:  # it has no signature, like `operator.attrgetter`
        return count == 1
    return True


def _field_names(cls: Any, given: str | Iterable[str]) -> tuple[str, ...]:  # noqa: ANN401 - what the user has given
    if not (isinstance(cls, type) and issubclass(cls, Agent)):
        raise ConfigError("fields", f'{cls!r:.80} is not an agent class; write {{Account: "balance"}}')
    names = tuple(dict.fromkeys(given)) if isinstance(given, list | tuple | set | frozenset) else (given,)
    if not names:
        raise ConfigError("fields", f"name a field of {cls.__name__}")
    declared = sorted(name for name in cls.__cleancut_fields__ if name != UNDO_FIELD)
    for name in names:
        spec = cls.__cleancut_fields__.get(name) if isinstance(name, str) else None
        if not isinstance(spec, Value | Keyed):
            raise ConfigError("fields", f"{cls.__name__} has no field {name!r:.80}; it has {', '.join(declared)}")
        if not _number_types(spec.schema.declared):
            raise ConfigError("fields", f"{cls.__name__}.{name} must hold ints, decimals or floats, or a dict of them")
    if cls.serializer == "cloudpickle":
        raise ConfigError("fields", f"{cls.__name__} is saved with cloudpickle, which a total never loads")
    return names


def _number_types(declared: Any) -> set[type]:  # noqa: ANN401 - a type form
    """Return the types of the numbers in a field, or nothing if it may hold something else."""
    declared = getattr(declared, "__supertype__", declared)
    if declared in (int, Decimal, float):
        return {declared}
    arguments = [argument for argument in get_args(declared) if argument is not type(None)]
    origin = get_origin(declared)
    if origin is Annotated:
        arguments = arguments[:1]
    elif origin in (dict, Mapping):
        arguments = arguments[1:]
    elif origin not in (Union, UnionType):
        return set()
    members = [_number_types(argument) for argument in arguments]
    return set().union(*members) if all(members) else set()


def _holder(cls: type[Agent], names: tuple[str, ...]) -> Holder:
    defaults = {}
    for name in names:
        spec = cls.__cleancut_fields__[name]
        default = spec.fresh_default() if isinstance(spec, Value) else MISSING
        defaults[name] = "0" if default is MISSING else str(amount_of(default))
    return Holder(cls.state_version, defaults, frozenset(cls.__cleancut_fields__).difference(names))


def checked_quantity(given: object) -> Quantity:
    """Return the argument, or raise `ConfigError`."""
    if not isinstance(given, Quantity):
        raise ConfigError("quantity", f'give a Quantity({{Account: "balance"}}, ...), not {given!r:.80}')
    return given


def uncertain(total: Total, remedy: str) -> Refused:
    """Build the error for a total with doubts."""
    causes = "; ".join(total.doubts[:_QUOTED_MAX]) + ("; ..." if len(total.doubts) > _QUOTED_MAX else "")
    return Refused("uncertain", f"the total of epoch {total.epoch} may not be {total.value}: {causes}. {remedy}")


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
        self.wanted = Wanted(quantity._holders, types, inputs)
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
        fields = (cls.__cleancut_fields__[name] for cls, names in self._quantity._fields.items() for name in names)
        types = {number for field in fields for number in _number_types(field.schema.declared)}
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
            name: SavedField(field.shape, "msgpack", field.segments, field.removed, field.preserved)
            for name, field in saved.fields.items()
        }
        try:
            agent = scratch_agent(cls, saved.agent)
            if needs_turn(agent, saved.version):
                why = "its migration is async, so it runs only when the agent gets a message"
            else:
                load_fields(agent, fields, saved.version, allowed=None)
                values = {name: getattr(agent, name, None) for name in self._quantity._fields[cls]}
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


def _plain(value: Any) -> object:  # noqa: ANN401 - a field's value
    return dict(value.items()) if hasattr(value, "items") else value


def _typed(amount: Amount, types: set[type]) -> int | Decimal | float:
    if Decimal in types:
        return Decimal(amount)
    if float in types:
        return float(amount)
    return int(amount) if amount == int(amount) else amount
