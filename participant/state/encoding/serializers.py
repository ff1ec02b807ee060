"""The formats of saved values: msgpack by default, json or cloudpickle where an agent's class asks for it.

Loading a pickle runs code, so unpickling stored bytes requires a `PickleAllowed`. `allow_pickle` issues one only for a
manifest signed with the cluster's secret, in a participant configured with ``allow_cloudpickle=True``. A digest is not
enough, since anyone who can write an object can also write its digest.

Avoid open read-only files in pickled state: cloudpickle silently saves their *content*.

Two processes may pickle equal values to different bytes, so pickled chunks are rarely shared between epochs.
"""

from __future__ import annotations

import io
import sys
from contextlib import suppress
from functools import cache
from typing import TYPE_CHECKING, Any, Final, Literal, cast

from protocol.epochs.documents import decode_manifest, verify_signature
from protocol.epochs.endorsements import ENDORSE_HINT
from protocol.epochs.genuine import GenuineManifests
from protocol.errors import ConfigError, ObjectCorrupt, RecoveryError
from protocol.values.pickles import THIS_PYTHON, python_of

if TYPE_CHECKING:
    from collections.abc import Iterable

    from protocol.epochs.manifest import AgentSnapshot
    from protocol.ids import Epoch
    from protocol.keys import ClusterKeys
    from protocol.ports import ObjectStore

Serializer = Literal["msgpack", "json", "cloudpickle"]
SERIALIZERS: Final = ("msgpack", "json", "cloudpickle")
_TRAILER: Final = b"\0written by "
"""Separates a pickle from the appended version string (`pickler`). Unpickling ignores the trailer."""
_SEAL: Final = object()


class PickleAllowed:
    """Permission to unpickle the objects of a verified manifest. Created by `allow_pickle` or `allow_own_pickle`.

    Attributes:
        epoch: The epoch whose objects may be unpickled.
    """

    __slots__ = ("epoch",)

    def __init__(self, epoch: Epoch, seal: object) -> None:
        if seal is not _SEAL:
            raise TypeError("PickleAllowed is made by allow_pickle, from a verified manifest")
        self.epoch = epoch


def allow_pickle(
    manifest: bytes, keys: ClusterKeys, *, allow_cloudpickle: bool, store: ObjectStore | None = None
) -> PickleAllowed:
    """Verify a manifest and return permission to unpickle its epoch's objects.

    Args:
        manifest: The manifest's stored bytes.
        keys: The cluster's keys.
        allow_cloudpickle: The participant's setting.
        store: Has the proof for a manifest of a former secret. Reading it blocks.

    Raises:
        ConfigError: The setting is off.
        ObjectCorrupt: Not a manifest, or its signature does not verify.
    """
    if not allow_cloudpickle:
        raise ConfigError(
            "allow_cloudpickle",
            "some state was saved with cloudpickle, and loading it runs code; set this to True to allow that",
        )
    decoded = decode_manifest(manifest)
    if store is None:
        is_genuine = verify_signature(manifest, decoded, keys)
    else:
        is_genuine = GenuineManifests(store, keys).accepts(manifest, decoded)
    if not is_genuine:
        raise ObjectCorrupt(
            "get", "manifest", f"its signature does not verify, so nothing was unpickled; {ENDORSE_HINT}"
        )
    return PickleAllowed(cast("Epoch", decoded.epoch), _SEAL)


def refuse_foreign_pickles(keys: ClusterKeys, writer: str, agents: Iterable[AgentSnapshot]) -> None:
    """Reject pickles written under a different key, whose code would gain access to this participant's key.

    A signed manifest proves who wrote a pickle, not that it is harmless.

    Raises:
        RecoveryError: One of these agents has pickled state, and `writer` has another key than this participant.
    """
    if keys.covers(writer):
        return
    for agent in agents:
        if any(field.serializer == "cloudpickle" for field in agent.fields):
            raise RecoveryError(
                f"agent {agent.id}: {writer} has saved its state with cloudpickle, and loading it here would run code "
                f"written under another key; restart {writer}, or give both participants one key with a pattern"
            )


def allow_own_pickle() -> PickleAllowed:
    """Return permission to unpickle data that has never left this process's memory."""
    return PickleAllowed(cast("Epoch", 0), _SEAL)


def pickler() -> str:
    """Return this process's Python and cloudpickle versions."""
    import cloudpickle

    return f"{THIS_PYTHON}, cloudpickle {cloudpickle.__version__}"


def is_of_this_python(data: bytes) -> bool:
    """Whether this Python has written a pickle. Those of the first release have no trailer, and end with a "."."""
    _, found, written_by = data[-128:].rpartition(_TRAILER)
    if not found or data.endswith(b"."):
        return False
    return python_of(written_by.decode(errors="replace")) == THIS_PYTHON


def pickle_bytes(value: object, *, names_script_classes: bool = False) -> bytes:
    """Pickle a value and append the version trailer. Propagates pickling errors.

    cloudpickle copies a class of the main script, so another process loads a second class of that name. With
    `names_script_classes`, or if such a copy is impossible, the pickle only names it, like the class of any module.
    """
    import cloudpickle

    data = None
    if not names_script_classes:
        with suppress(TypeError):  # such as a dataclass, in which msgspec keeps a cache
            data = cloudpickle.dumps(value)
    if data is None:
        buffer = io.BytesIO()
        _naming_pickler()(buffer).dump(value)
        data = buffer.getvalue()
    return cast("bytes", data) + _TRAILER + pickler().encode()


def is_script_class(value: object) -> bool:
    """Whether this is a class that the main script has under its own name."""
    if not isinstance(value, type) or value.__module__ != "__main__":
        return False
    found: object = sys.modules["__main__"]
    for name in value.__qualname__.split("."):
        found = getattr(found, name, None)
    return found is value


@cache
def _naming_pickler() -> Any:  # noqa: ANN401 - cloudpickle is imported late, and has no types
    import cloudpickle

    class NamingPickler(cloudpickle.Pickler):  # type: ignore[misc]
        def reducer_override(self, value: object) -> object:
            return NotImplemented if is_script_class(value) else super().reducer_override(value)

    return NamingPickler


def unpickle(data: bytes, allowed: PickleAllowed, what: str = "state", *, migrates: bool = False) -> Any:  # noqa: ANN401 - any value
    """Unpickle stored bytes. Only with `migrates` may the value lack code (`foreign_pickles.MissingCode`).

    Raises:
        ObjectCorrupt: The data is not a pickle, or a module that it needs is missing.
        RecoveryError: It needs code that another Python has pickled.
    """
    if type(allowed) is not PickleAllowed:
        raise TypeError("unpickling needs a PickleAllowed")
    from participant.state.encoding import foreign_pickles

    try:
        if is_of_this_python(data):
            return unpickle_own(data)
        loaded = foreign_pickles.load(data)
        if loaded.may_lack_code and not migrates:
            pickle_bytes(loaded.value, names_script_classes=True)  # it reaches all that the value holds
    except foreign_pickles.MissingCodeError as error:
        raise RecoveryError(
            f"{what} cannot be loaded: {error}, and {THIS_PYTHON} cannot run it. Raise the agent's state_version, with "
            "a migration that replaces it. The migration gets all data, and a placeholder for each such function"
        ) from None
    except Exception as error:  # noqa: BLE001 - a pickle may raise anything
        raise ObjectCorrupt("get", "state", f"cloudpickle cannot load it: {error}") from None
    return loaded.value


def unpickle_own(data: bytes) -> Any:  # noqa: ANN401 - any value
    """A value from bytes that this process made itself: a rollback, a working copy. Never for stored bytes."""
    import cloudpickle

    return cloudpickle.loads(data)
