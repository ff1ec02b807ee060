"""Decides what a worker does with a message of which another version of the application reads more. No I/O.

Another version *reads more* if the message fits its shape, and this code has no handler for the message, cannot decode
it, or would ignore a field whose value is not the default.

=======================================================  ==========================================================
the version that reads more                              the message
=======================================================  ==========================================================
has a live worker                                        is held, until its agent moves or this worker is replaced
is newer, and had one within `ROLLOUT_GRACE_NS`          is held: that worker may only be restarting
is newer, and has had none for longer (rollout undone)   is held until it `blocks_work`, then becomes a dead letter
is older and has none (a field was removed on purpose)   is handled as if there were no other version
=======================================================  ==========================================================

Such a dead letter is retried automatically by code that reads all of it (`should_retry`). If it is a workflow's call,
the workflow waits for that: a failure would make it compensate, or need an operator.

Of two shapes of a message, the *newer* is the one that the cluster first saw later. Each message type is ordered
separately, so a release that reverts one type and changes another still counts as undoing the first.
"""

from __future__ import annotations

from functools import cached_property, partial
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from participant.agents.messaging.message_types import NAME_LENGTH_MAX, RESERVED_PREFIX, nearest
from participant.agents.messaging.messages import json_body, json_in
from participant.agents.versions.catalog import decode_catalog, encode_catalog, shape_of
from participant.agents.versions.shapes import fields_read, is_default, unknown_protobuf_fields
from participant.agents.versions.state_types import StateTypes
from participant.legacy.unions import fields_without_unions
from participant.state.dropped_fields import refuse_renamed
from participant.state.encoding.ambiguity import read_by
from participant.state.encoding.unknown_fields import listed
from participant.state.fields import TURN_CONTEXT
from protocol import checks
from protocol.calls import UNDO_PREFIX
from protocol.epochs.contents import decode_value
from protocol.errors import ObjectCorrupt, UndecodableMessage, describe
from protocol.limits import ROLLOUT_GRACE_NS

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from participant.agents.agent import Agent
    from participant.agents.messaging.message_types import MessageType
    from participant.agents.messaging.messages import MessageRegistry
    from participant.agents.versions.catalog import MessageKey, Shapes
    from participant.agents.versions.shapes import Shape
    from participant.state.encoding.unknown_fields import UnknownField
    from protocol.control.catalogs import Catalog, CatalogStatus
    from protocol.envelope import Envelope
    from protocol.epochs.dead_letters import Letter

    FieldCheck = Callable[[Sequence[UnknownField]], None]
    from protocol.calls import LetterCause


_OF_EVERY_WORKFLOW: Final = "workflow.Describe"
"""A kind that handles this message is a workflow."""


class Mismatch(NamedTuple):
    """Why this code must not handle a message."""

    problem: str
    in_rollout: bool
    """A worker that can read the message is live, or may be restarting. False: the rollout was undone."""
    edited_version: int = 0
    """The version of this code, if it can read a turn's records but departs from them. An operator may accept it."""
    difference: str = ""
    """See `BlockedTurn.difference`. Empty if `problem` has no values, and so can name it."""
    varying: str = ""
    """The name of the request to which the same code gives other values."""

    @property
    def reason(self) -> str:
        """The explanation for callers and operators."""
        if self.edited_version:
            return f"{self.problem}. It is held until then, or until `cleancut turns accept` or `cleancut turns end`"
        if self.in_rollout:
            return f"{self.problem}; it is held for the version of the code that can read it"
        return f"the rollout was undone: {self.problem}; deploy the version that can read it"


class Hold(NamedTuple):
    """A message that waits at the head of its mailbox."""

    message: Envelope
    mismatch: Mismatch
    last_checked: Envelope
    """The end of the mailbox at the last check. Only messages after it can change the decision."""
    stops_replay: bool = False
    """A run of its workflow has found records that need other code, so another run here would be in vain."""
    was_cancelled: bool = False
    """Whether that run knew of a cancellation. A new one may let the workflow clean up and end."""


class MessageVersions:
    """Compares the messages of one program with the catalogs of the cluster."""

    def __init__(self, classes: Sequence[type[Agent]], registry: MessageRegistry) -> None:
        self._receivable: set[str] = set()
        """The types that were posted to workflows, and have a class here."""
        self._classes = classes
        self._registry = registry
        self._kinds = {kind for cls in classes for kind in cls.__cleancut_kinds__}
        self.workflows = {cls.kind: cls for cls in classes if cls.__cleancut_fallback__}
        self._registered = False
        self._statuses: Sequence[CatalogStatus] = ()
        self._catalogs: dict[Catalog, Shapes] = {}
        """Oldest first."""
        self._live: set[Catalog] = set()
        self._grace_ends: dict[Catalog, int] = {}
        self._others: dict[MessageKey, dict[Shape, bool]] = {}
        """The other shapes that matter for each message type, each with its `Mismatch.in_rollout`."""
        self.state_types = StateTypes({}, {}, ())

    @cached_property
    def catalog(self) -> str:
        """The encoded catalog of this program; empty if it has no agent classes."""
        return encode_catalog(self._classes) if self._classes else ""

    @property
    def mixed(self) -> bool:
        """Whether `mismatch` can find anything."""
        return bool(self._others)

    def is_handled_elsewhere(self, agent: str, name: str, version: int) -> bool:
        """Whether another version has a handler for a type that this code lacks, so that its messages are held."""
        return (agent.partition("/")[0], name, version) in self._others

    def is_mixed_for(self, agent: str) -> bool:
        """Whether a live or a withdrawn version has other message types for an agent's kind."""
        return any(kind == agent.partition("/")[0] for kind, _, _ in self._others)

    @property
    def next_expiry(self) -> int | None:
        """The instant at which `expire` must be called next."""
        return min(self._grace_ends.values(), default=None)

    def update(self, statuses: Sequence[CatalogStatus], now: int) -> None:
        """Take the cluster's catalogs, oldest first."""
        self._registered = True
        self._statuses = statuses
        relevant = [status.catalog for status in statuses if not self._kinds.isdisjoint(status.catalog.kinds)]
        self._catalogs = {catalog: self._catalogs.get(catalog) or decode_catalog(catalog.data) for catalog in relevant}
        live = {status.catalog for status in statuses if status.live and status.catalog in self._catalogs}
        for catalog in self._live - live:
            self._grace_ends[catalog] = now + ROLLOUT_GRACE_NS
        self._live = live
        self._registry.fields_without_unions = fields_without_unions(relevant)
        self.expire(now)

    def expire(self, now: int) -> None:
        """End the grace periods that are over, and find the shapes that matter now."""
        self._grace_ends = {catalog: end for catalog, end in self._grace_ends.items() if end > now}
        for _, name, _ in self._others:
            self._registry.fields_elsewhere.pop(name, None)
        self._others = {}
        own = decode_catalog(self.catalog) if self._catalogs else {}
        self.state_types = StateTypes(own, self._catalogs, self._live)
        self._registry.state_defaults.update(self.state_types.defaults)
        for catalog, shapes in self._catalogs.items():
            kinds = self._kinds.intersection(catalog.kinds)
            for key, shape in shapes.items():
                if key[0] not in kinds or key[1].startswith((RESERVED_PREFIX, UNDO_PREFIX)) or shape == own.get(key):
                    continue
                if catalog in self._live or self._is_newer(key, shape, own.get(key)):
                    others = self._others.setdefault(key, {})
                    others[shape] = others.get(shape) or catalog in self._live or catalog in self._grace_ends
                    names = self._registry.fields_elsewhere.setdefault(key[1], set())
                else:
                    names = self._registry.removed_fields.setdefault(key[1], set())
                names.update(name for node in shape for field in node.fields for name in field.names)

    def _is_newer(self, key: MessageKey, shape: Shape, own: Shape | None) -> bool:
        history = [shapes.get(key) for catalog, shapes in self._catalogs.items() if key[0] in catalog.kinds]
        return own in history[: history.index(shape)]

    def mismatch(
        self, agent: str, name: str, version: int, body: bytes, read_as: MessageType | None = None
    ) -> Mismatch | None:
        """Why this code must not handle a message to an agent; None if no other version reads more of it.

        `read_as` is the type that a ``receive`` has named.
        """
        key = (agent.partition("/")[0], name, abs(version))
        found = None
        for shape, in_rollout in self._others.get(key, {}).items():
            try:
                problem = self._problem(key, body, shape, read_as)
            except ObjectCorrupt, msgspec.DecodeError, ValueError, RecursionError, IndexError:
                continue  # the message or the other worker's shape is malformed
            if problem:
                found = Mismatch(problem, in_rollout)
                if in_rollout:
                    break
        return found

    def why_unreadable(
        self, message: Envelope, read_as: MessageType | None = None, *, is_consumed: bool = False
    ) -> str:
        """Why a workflow cannot decode a message; empty if it can, or if no class is registered for it."""
        key = (message.target.partition("/")[0], message.type, abs(message.version))
        candidates = [read_as] if read_as else self._types_for(key)
        problem = ""
        for candidate in candidates:
            try:
                if is_consumed:
                    self.decode_consumed(message, candidate)
                else:
                    self.decode(message, candidate, partial(self._registry.check_unknown, candidate))
            except (Exception, SystemExit) as error:  # noqa: BLE001 - a message class's own validation may raise anything
                problem = problem or f"message {message.type!r} cannot be decoded: {describe(error)}"
            else:
                return ""
        return problem

    def decode(self, message: Envelope, read_as: MessageType, check: FieldCheck | None = None) -> object:
        """Decode a workflow's message. Without a `check`, fields that the class lacks are ignored."""
        schema = read_as.schema
        text = json_in(message.body)
        body = message.body
        if text is not None:
            with read_by(TURN_CONTEXT.get()):
                body = schema.encode(schema.decode_json(text), "", read_as.shown)
        return schema.read(body, self._registry.fields_elsewhere.get(message.type, ()), check)

    def decode_consumed(self, message: Envelope, read_as: MessageType) -> object:
        """Decode a message that a workflow has taken, perhaps under other code."""
        # The check comes before the warning of dropped values, since a held workflow drops none.
        value = self.decode(message, read_as, self.check_consumed)
        text = json_in(message.body)
        if text is None:
            self.check_consumed(read_as.schema.unknown_fields(message.body, value))
            return value
        # Posted JSON may have any extra fields, so only those count that another version has read.
        registry = self._registry
        known = {*registry.removed_fields.get(message.type, ()), *registry.fields_elsewhere.get(message.type, ())}
        if known:
            unknown = read_as.schema.unknown_fields(msgspec.msgpack.encode(msgspec.json.decode(text)), value)
            self.check_consumed([field for field in unknown if field.name in known])
        return value

    def check_consumed(self, unknown: Sequence[UnknownField]) -> None:
        """Refuse a renamed field in what a workflow has already consumed."""
        try:
            refuse_renamed(unknown)
        except ValueError as error:
            raise ValueError(checks.RENAMED_FIELD.describe(str(error))) from None

    def blocks_work(self, message: Envelope, behind: Iterable[Envelope]) -> bool:
        """Whether a held message keeps a caller waiting, or one of these later messages that this code could handle."""
        return message.is_call or any(
            later.is_call or not self.mismatch(later.target, later.type, later.version, later.body) for later in behind
        )

    def refusal(self, message: Envelope, mismatch: Mismatch) -> tuple[str, LetterCause]:
        """The reason and the cause for the dead letter of a held message that blocks work."""
        if message.is_call and self._is_workflow(message.source.partition("/")[0]):
            return f"a workflow waits for this call, and {mismatch.reason}", "awaits-code"
        return mismatch.reason, "undone-rollout"

    def _is_workflow(self, kind: str) -> bool:
        # The caller may belong to another program.
        catalogs = (status.catalog for status in self._statuses if kind in status.catalog.kinds)
        return any((kind, _OF_EVERY_WORKFLOW, 1) in decode_catalog(catalog.data) for catalog in catalogs)

    def should_retry(self, letter: Letter) -> bool:
        """Whether a message was set aside after an undone rollout, and this code reads all of it.

        A call is not retried automatically if its caller was told that it failed, and may have acted on that.
        """
        message = letter.message
        has_caller = message.is_call and not message.is_child_start
        if letter.cause != ("awaits-code" if has_caller else "undone-rollout"):
            return False
        handled = self._handled_type((message.target.partition("/")[0], message.type, abs(message.version)))
        if handled is None or self.mismatch(message.target, message.type, message.version, message.body):
            return False
        # The undone release's catalog may have been dropped since, so the lack of a mismatch is not enough.
        if _ignored_fields(handled, message.body) != []:
            return False
        try:
            return not unknown_protobuf_fields(shape_of(handled.schema), decode_value(message.body, message.type))
        except ObjectCorrupt, ValueError, RecursionError:
            return False

    def _problem(self, key: MessageKey, body: bytes, other: Shape, read_as: MessageType | None) -> str:
        """What this code misses of a message, compared to another shape; empty if nothing."""
        _, name, version = key
        text = json_in(body)
        data = decode_value(body, name) if text is None else msgspec.json.decode(text)
        theirs = fields_read(other, data)
        if theirs is None:
            return ""
        handled = read_as or self._handled_type(key)
        if handled is None:
            return f"this worker has no handler for {name} version {version}"
        ours = fields_read(shape_of(handled.schema), data)
        if ours is not None:
            ignored = (entry for position, entry in theirs.items() if position not in ours)
            names = {field.names[0] for field, value in ignored if not is_default(field, value)}
            if names:
                return f"{name} has fields that this worker does not know ({listed(sorted(names))})"
        if ours is None or _ignored_fields(handled, body) is None:
            return f"{name} has a value that this worker cannot decode"
        return ""

    def _handled_type(self, key: MessageKey) -> MessageType | None:
        return next(iter(self._types_for(key)), None)

    def _handled_by(self, kind: str) -> list[type]:
        return [
            handled for cls in self._classes if kind in cls.__cleancut_kinds__ for handled in cls.__cleancut_handlers__
        ]

    def _types_for(self, key: MessageKey) -> list[MessageType]:
        """The type that a handler reads, or else those of this name that a workflow can receive."""
        kind, name, version = key
        handlers = self._handled_by(kind)
        registered = self._registry.find(name, version)
        if registered is not None and nearest(registered.cls, handlers) is not None:
            return [registered]
        if (generic := self._registry.generic_among(handlers, name, version)) is not None:
            return [generic]
        if kind not in self.workflows:
            return []
        from participant.agents.versions.received import received_types

        return received_types(self.workflows[kind]).get((name, version), [])

    def hold_json(self, agent: str, name: str, version: int, text: bytes) -> tuple[str, int, bytes] | None:
        """The name, version and body for posted JSON that must be held; None if this code should convert it.

        Version 0 means the newest one, which only other workers may know. An unknown type is an `UndecodableMessage`.
        """
        kind = agent.partition("/")[0]
        versions = [key[2] for key in self._others if key[:2] == (kind, name)]
        for candidate in sorted(versions, reverse=True):
            if candidate == version or (not version and candidate >= self._registry.newest_version(name)):
                body = json_body(text)
                mismatch = self.mismatch(agent, name, candidate, body)
                if mismatch is not None and mismatch.in_rollout:
                    return name, candidate, body
        workflow = self.workflows.get(kind)
        is_users = 0 < len(name) <= NAME_LENGTH_MAX and not name.startswith((RESERVED_PREFIX, UNDO_PREFIX))
        if not is_users or self._registry.find(name, version or self._registry.newest_version(name)) is not None:
            return None
        if workflow:
            from participant.agents.messaging.posted_types import check_request, require_message_class

            if name not in self._receivable:
                require_message_class(name, kind=kind, module=workflow.__module__)
                self._receivable.add(name)
            check_request(self._types_for((kind, name, version or 1)), text)
            return name, version or 1, json_body(text)  # only the ``receive`` that takes it knows its class
        # Only this kind's types are named, because the sender's access token may be limited to it.
        names = {self._registry.type_of(handled).name for handled in self._handled_by(kind)}
        known = ", ".join(sorted(name for name in names if not name.startswith((RESERVED_PREFIX, UNDO_PREFIX))))
        reason = self._registry.unhandled_reason(name, version, "")
        raise UndecodableMessage(f"{reason}; kind {kind} takes {known}" if known else reason)

    def can_compare(self, agent: str, name: str, version: int, body: bytes) -> bool:
        """Whether this code reads enough of an input to compare it with an earlier one with its idempotency key."""
        if json_in(body) is not None:
            return False
        if self._registered:
            return self.mismatch(agent, name, version, body) is None
        # A log is replayed before the catalogs arrive, so any unknown field may matter.
        registered = self._registry.find(name, version)
        return registered is None or not _ignored_fields(registered, body)


def _ignored_fields(handled: MessageType, body: bytes) -> list[str] | None:
    """The fields that decoding a body ignores; None if it cannot be decoded."""
    schema = handled.schema
    text = json_in(body)
    ignored: list[str] = []
    try:
        if text is None:
            ignored += (field.name for field in schema.unknown_fields(body, schema.decode(body)))
        else:
            schema.decode_json(text, ignored)
    except Exception, SystemExit:  # noqa: BLE001 - a message class's own validation may raise anything
        return None
    return ignored
