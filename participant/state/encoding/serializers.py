"""The formats of saved values: msgpack by default, json or cloudpickle where an agent's class asks for it.

Loading a pickle runs code. So bytes from a store are unpickled only against a `PickleAllowed`, and only `allow_pickle`
makes one: from a manifest whose signature verifies under the cluster's secret, in a participant that was configured with
``allow_cloudpickle=True``. A digest is no substitute: whoever can write an object can also write its digest.

Opened read-only files pickle without complaint: cloudpickle saves their *content*. Rather not.

Two processes may pickle equal values to different bytes, so pickled chunks are rarely shared between epochs.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, Literal, cast

from protocol.epochs.documents import decode_manifest, verify_signature
from protocol.errors import ConfigError, ObjectCorrupt, RecoveryError
from protocol.values.pickles import THIS_PYTHON, pickle_problem

if TYPE_CHECKING:
    from collections.abc import Iterable

    from protocol.epochs.manifest import AgentSnapshot
    from protocol.ids import Epoch
    from protocol.keys import ClusterKeys

Serializer = Literal["msgpack", "json", "cloudpickle"]
SERIALIZERS: Final = ("msgpack", "json", "cloudpickle")
_TRAILER: Final = b"\0written by "
"""Follows each pickle, with `pickler`. Unpickling stops before it."""
_SEAL: Final = object()


class PickleAllowed:
    """The right to unpickle what one verified manifest names; made by `allow_pickle`, and by `allow_own_pickle`.

    Attributes:
        epoch: Whose objects may be unpickled.
    """

    __slots__ = ("epoch",)

    def __init__(self, epoch: Epoch, seal: object) -> None:
        if seal is not _SEAL:
            raise TypeError("PickleAllowed is made by allow_pickle, from a verified manifest")
        self.epoch = epoch


def allow_pickle(manifest: bytes, keys: ClusterKeys, *, allow_cloudpickle: bool) -> PickleAllowed:
    """The right to unpickle this epoch's objects.

    Args:
        manifest: Its stored bytes.
        keys: Of the cluster.
        allow_cloudpickle: The participant's setting.

    Raises:
        ConfigError: The setting is off.
        ObjectCorrupt: Not a manifest, or its signature does not verify.
    """
    if not allow_cloudpickle:
        raise ConfigError(
            "allow_cloudpickle",
            "state saved with cloudpickle is there, and loading it runs code; set it to True to allow",
        )
    decoded = decode_manifest(manifest)
    if not verify_signature(manifest, decoded, keys):
        raise ObjectCorrupt("get", "manifest", "its signature does not verify; nothing of it is unpickled")
    return PickleAllowed(cast("Epoch", decoded.epoch), _SEAL)


def refuse_foreign_pickles(keys: ClusterKeys, writer: str, agents: Iterable[AgentSnapshot]) -> None:
    """A signed manifest says who has written a pickle, not that it is harmless. To load another's would lend him this key.

    Raises:
        RecoveryError: One of these agents has pickled state, and `writer` has another key than this participant.
    """
    for agent in () if keys.covers(writer) else agents:
        if any(field.serializer == "cloudpickle" for field in agent.fields):
            raise RecoveryError(
                f"agent {agent.id}: {writer} has saved its state with cloudpickle, and loading it here would run the code of "
                f"another key; start {writer} again, or give both one key with a pattern"
            )


def allow_own_pickle() -> PickleAllowed:
    """The right to unpickle what this process wrote into its own memory; no store has seen it."""
    return PickleAllowed(cast("Epoch", 0), _SEAL)


def pickler() -> str:
    """The versions that pickle here."""
    import cloudpickle

    return f"{THIS_PYTHON}, cloudpickle {cloudpickle.__version__}"


def check_pickler(data: bytes, what: str) -> None:
    """Refuse a pickle of another Python. Those of older builds end with pickle's own full stop, and do not tell.

    Raises:
        RecoveryError: Names both versions.
    """
    _, found, written_by = data[-128:].rpartition(_TRAILER)
    if (
        found
        and not data.endswith(b".")
        and (problem := pickle_problem(written_by.decode(errors="replace"), THIS_PYTHON))
    ):
        raise RecoveryError(f"{what} is not loaded: {problem}")


def pickle_bytes(value: object) -> bytes:
    """Cloudpickle bytes; raises whatever the value's own reduction raises."""
    import cloudpickle

    return cast("bytes", cloudpickle.dumps(value)) + _TRAILER + pickler().encode()


def unpickle(data: bytes, allowed: PickleAllowed, what: str = "state") -> Any:  # noqa: ANN401 - any value
    """A value from a store.

    Raises:
        ObjectCorrupt: It cannot be loaded: its module is gone, or it is no pickle.
        RecoveryError: Another Python has written it.
    """
    if type(allowed) is not PickleAllowed:
        raise TypeError("unpickling needs a PickleAllowed")
    check_pickler(data, what)
    try:
        return unpickle_own(data)
    except Exception as error:  # noqa: BLE001 - a pickle may raise anything
        raise ObjectCorrupt("get", "state", f"cloudpickle cannot load it: {error}") from None


def unpickle_own(data: bytes) -> Any:  # noqa: ANN401 - any value
    """A value from bytes that this process made itself: a rollback, a working copy. Never for stored bytes."""
    import cloudpickle

    return cloudpickle.loads(data)
