"""The exception hierarchy.

::

    SnapshotError                   never raised itself; `definite`: True means the thing certainly did not happen
      ProtocolError                 abstract
        LocalProtocolError          our caller's bug: a machine was fed what its contract forbids
        RemoteProtocolError         the peer's
      WireError                     bytes that are not ours
        MalformedFrame              cannot be parsed, or does not say what it must
        ForgedFrame                 parsed; the MAC does not fit the cluster's secret
        UnsupportedVersion          of a later (or too early) format
        UndecodableMessage          an agent's message of unknown name or version, or whose body does not fit its type
      StoreError                    carries `operation`, `key`, `errno_name` (None where the system gave none)
        ObjectMissing               no such key
        ObjectConflict              create-only put of a key that holds other bytes
        ObjectCorrupt               bytes do not match their digest, index or schema
          ObjectTooLarge            more bytes than the reader takes at once: carries `size`
      ManifestConflict              two manifests of one epoch
      InconsistentCut               the cut is not consistent: carries the first `Violation`
      FencedError                   older incarnation or session
      RecoveryError                 the cluster cannot be recovered (NoRecoveryLine)
      LimitExceeded                 a bound of limits.py
        Overloaded                  outside input is refused for now (HTTP 429)
      ConfigError                   a setting is wrong: carries `setting` and what to do
        IllegalName                 an invalid name
      Unsavable                     a state value or message that cannot be saved: agent, key path, type
      UnknownAgent                  no participant of the topology hosts it
      Refused                       the request was rejected: code and explanation
        DryRun                      a fork in dry-run does no effect
      Unreachable                   the other side did not answer

Losing a race, a duplicate and a stale epoch are outcomes, not errors.
"""

from __future__ import annotations

from typing import Final

ABOUT_PROGRAM: Final = {"about_program": True}
"""The ``extra=`` of a logged warning about the user's code or settings. ``cleancut check`` reports those."""

INCURABLE = "_cleancut_incurable"
_MISUSE = "_cleancut_misuse"
_CHANGED_CALL = "_cleancut_changed_call"
_CAUSES_MAX: Final = 16
"""How far a chain of causes is followed. It may be a cycle."""


def describe(error: BaseException) -> str:
    """One sentence about an error: type and text, on one line, of bounded length."""
    try:
        text = " ".join(str(error).split())
    except Exception:  # noqa: BLE001 - a user's __str__ may raise anything, and the message must go somewhere
        text = "(its message is unavailable)"
    shown = f"{type(error).__name__}: {text}" if text else type(error).__name__
    return shown if len(shown) <= 500 else shown[:497] + "..."


def misuse[E: BaseException](error: E) -> E:
    """Mark an error as a wrong use of the API, which only other code can fix. It keeps its class for ``except``."""
    vars(error)[_MISUSE] = True
    return error


def is_misuse(error: BaseException) -> bool:
    """Whether `misuse` has marked an error."""
    return _MISUSE in vars(error)


def incurable[E: BaseException](error: E) -> E:
    """Mark an error that the same code raises again for the same values (`participant.agents.endings.incurable`)."""
    vars(error)[INCURABLE] = True
    return error


def is_incurable(error: BaseException) -> bool:
    """Whether an error has such a class, or `incurable` has marked it."""
    return bool(vars(error).get(INCURABLE, isinstance(error, IllegalName | Unsavable)))


def changed_call[E: BaseException](error: E) -> E:
    """Mark the error of a replay that omits or changes a recorded call of an agent."""
    vars(error)[_CHANGED_CALL] = True
    return error


def is_changed_call(error: BaseException | None) -> bool:
    """Whether `changed_call` has marked an error, its cause, or the first error of its group."""
    for _ in range(_CAUSES_MAX):
        if error is None or _CHANGED_CALL in vars(error):
            return error is not None
        error = error.exceptions[0] if isinstance(error, BaseExceptionGroup) else error.__cause__
    return False


def not_a_string(what: str, given: object) -> TypeError:
    """The error for a name or token that is a number, a UUID or the like."""
    if given is None:  # as text, all missing values would be equal
        return misuse(TypeError(f"{what} must be a string, got None: leave it out if it is optional"))
    return misuse(TypeError(f"{what} must be a string, got {type(given).__name__}: convert it with str(...)"))


class SnapshotError(Exception):
    """The base of Cleancut's errors. It is never raised itself."""

    definite: bool = True
    """True: what was asked certainly did not happen. False: it may have."""

    def __init__(self, *arguments: object) -> None:
        # Python knows no signature of an exception that has no constructor of its own.
        super().__init__(*arguments)


class ProtocolError(SnapshotError):
    """Base class for protocol violations."""


class LocalProtocolError(ProtocolError):
    """The calling code has broken a rule, for example by using ``ctx`` after its turn."""


class RemoteProtocolError(ProtocolError):
    """The peer broke the protocol. Its connection is dropped, nothing else."""


class WireError(SnapshotError):
    """Invalid encoded data. Decoders raise only this error."""


class MalformedFrame(WireError):
    """The data is not a Cleancut frame, or the frame is truncated or too long."""


class ForgedFrame(WireError):
    """The MAC does not verify under the cluster's secret."""


class UnsupportedVersion(WireError):
    """A format version that this build cannot read."""


class UndecodableMessage(WireError):
    """An agent message that this participant cannot turn into an object; it goes to the dead letters."""


class StoreError(SnapshotError):
    """An object store failed.

    Attributes:
        operation: ``put``, ``get``, ``list``, ``delete``, ``open``.
        key: The object's key, or the folder.
        errno_name: ``ENOSPC`` and the like; None where there is none.
    """

    def __init__(
        self, operation: str, key: str, reason: str, *, errno_name: str | None = None, definite: bool = True
    ) -> None:
        self.operation = operation
        self.key = key
        self.reason = reason
        self.errno_name = errno_name
        self.definite = definite
        code = f"{errno_name}: " if errno_name else ""
        super().__init__(f"store {operation} of {key!r} failed: {code}{reason}")


class ObjectMissing(StoreError):
    """No object has this key."""


class ObjectConflict(StoreError):
    """An object was to be created under a key that already holds other bytes."""


class ObjectCorrupt(StoreError):
    """The object's bytes are not what its name, checksum or schema promises."""

    fallback_epoch: int = 0
    """The newest epoch that does not need the object, or 0 if none is known."""


class ObjectTooLarge(ObjectCorrupt):
    """The object exceeds the read limit. `size` lets the caller switch to range reads without another request."""

    size = 0

    @classmethod
    def of(cls, key: str, size: int, size_max: int) -> ObjectTooLarge:
        """The error of a `get`."""
        error = cls("get", key, f"{size} bytes; at most {size_max} can be read")
        error.size = size
        return error


class ManifestConflict(SnapshotError):
    """Another manifest of the same epoch exists."""


class InconsistentCut(SnapshotError):
    """The local snapshots of an epoch are inconsistent. The message describes the first violation."""


class FencedError(SnapshotError):
    """The caller belongs to an older incarnation or session and must stop."""


class RecoveryError(SnapshotError):
    """The cluster cannot be recovered from the available data."""


class NoRecoveryLine(RecoveryError):
    """No consistent set of local snapshots exists."""


class LimitExceeded(SnapshotError):
    """A limit in `protocol.limits` was exceeded."""


class Overloaded(LimitExceeded):
    """Too much is in flight; outside input is refused until it drains."""


class OutboxFull(Overloaded):
    """A turn cannot emit until sinks have taken earlier outputs. It then runs again, whatever its failure policy is."""


class ConfigError(SnapshotError):
    """A setting is wrong.

    Attributes:
        setting: Its name, as the user wrote it.
    """

    def __init__(self, setting: str, problem: str) -> None:
        self.setting = setting
        self.problem = problem
        super().__init__(f"{setting}: {problem}")


class IllegalName(ConfigError):
    """A name, such as that of an agent, a kind or a participant, is not allowed. The text says why."""

    def __init__(self, what: str, text: object, why: str = "") -> None:
        shown = ascii(text)
        if len(shown) > 80:
            shown = f"{shown[:60]}... ({len(shown)} characters)"
        if why:
            super().__init__(what, f"{shown} is not allowed: {why}")
            return
        rule = "an id is kind/name, and a kind must be" if what == "agent" else "a name must be"
        if what == "channel":
            super().__init__(what, f"{shown} is not allowed: source and target must differ")
            return
        super().__init__(
            what, f"{shown} is not allowed: {rule} 1 to 63 characters of a-z 0-9 . _ - and start with a-z or 0-9"
        )


class Unsavable(SnapshotError):
    """A value that cannot be saved, refused at the moment it is set.

    Attributes:
        agent: Agent id, or "" where no agent is known yet.
        path: Key path to the offending part, such as ``memory.tools[2].client``.
        type_name: Its type.
    """

    def __init__(self, agent: str, path: str, type_name: str, problem: str) -> None:
        self.agent = agent
        self.path = path
        self.type_name = type_name
        self.problem = problem
        where = f"agent {agent}: " if agent else ""
        super().__init__(f"{where}{path} of type {type_name} cannot be saved: {problem}")


class UnknownAgent(SnapshotError):
    """No participant of the topology hosts this agent, or no channel leads to it."""


class Refused(SnapshotError):
    """The request was rejected.

    Attributes:
        code: Short stable word, such as ``id-taken``, ``wrong-token``, ``wrong-cluster``.
        problem: For ``bad-value``, what is wrong with the value, without naming it. It may be empty.
        setting: For ``bad-value``, the name of the wrong setting, if it is one.
    """

    def __init__(self, code: str, sentence: str, *, problem: str = "", setting: str = "") -> None:
        self.code = code
        self.problem = problem
        self.setting = setting
        super().__init__(sentence)


class NoHost(Refused):
    """A turn cannot send a message, because nobody hosts its target. That may change when a participant joins."""


class DryRun(Refused):
    """A step was not done, because this cluster is a fork in dry-run and no result of the step is known."""

    def __init__(self, sentence: str) -> None:
        super().__init__("dry-run", sentence)


class Unreachable(SnapshotError):
    """The other side did not answer; whether it acted is unknown."""

    definite = False


def printable(text: object, length_max: int = 300) -> str:
    """Make untrusted text safe for logs and terminals: truncate it, and escape everything but printable ASCII."""
    shown = "".join(c if " " <= c <= "~" else ascii(c)[1:-1] for c in str(text)[:length_max])
    return shown if len(shown) <= length_max else shown[:length_max]
