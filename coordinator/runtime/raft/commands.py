"""Validates and decodes Raft log entries. pysyncobj pickles them, so decoding must never import a class.

The library pickles each call of the replicated method, and every coordinator unpickles it. Pickle can run code. So the
unpickler here resolves no names at all, and an entry must have one of two shapes before it may enter a log. A broken or
malicious peer can neither run code nor add an entry that raises when it is applied. Such an entry would stop the whole
group, and again after each restart.
"""

from __future__ import annotations

import io
import pickle
from typing import BinaryIO, Final, NoReturn

from protocol.errors import LimitExceeded, MalformedFrame
from protocol.limits import COMMAND_BYTES_MAX

REGULAR: Final = 0
NO_OP: Final = b"\x01"
"""A leader's first entry; also entry 1 of every log."""
_PICKLED_OVERHEAD_MAX: Final = 64
"""Bytes that pickle protocol 2 puts around ``(0, (text,))``."""


class _DataOnlyUnpickler(pickle.Unpickler):
    """An unpickler for numbers, text, bytes, tuples, lists and dictionaries."""

    def find_class(self, module: str, name: str, /) -> NoReturn:
        raise MalformedFrame(f"a log entry names {module}.{name}: refused")

    def persistent_load(self, pid: object, /) -> NoReturn:
        raise MalformedFrame(f"a log entry refers to {ascii(pid)[:80]}: refused")


def restricted_load(file: BinaryIO) -> object:
    """Unpickle plain data from a file.

    Raises:
        MalformedFrame: Not a pickle, or one that names a class or function.
    """
    try:
        loaded: object = _DataOnlyUnpickler(file).load()
    except MalformedFrame:
        raise
    except Exception as error:
        raise MalformedFrame(f"not a readable log entry: {type(error).__name__}") from error
    return loaded


def restricted_loads(data: bytes) -> object:
    """Unpickle plain data; see `restricted_load`."""
    return restricted_load(io.BytesIO(data))


def check_text(command: str) -> None:
    """Check what a caller wants to put into the log.

    Raises:
        LimitExceeded: Longer than `COMMAND_BYTES_MAX`.
        ValueError: Empty, or not ASCII: the library chunks and inflates other text.
    """
    if not command or not command.isascii():
        raise ValueError("a ledger command must be non-empty ASCII text")
    if len(command) > COMMAND_BYTES_MAX:
        raise LimitExceeded(f"a ledger command of {len(command)} bytes exceeds the limit of {COMMAND_BYTES_MAX}")


def check_entry(command: bytes) -> None:
    """Check a log entry that comes from a peer.

    Raises:
        MalformedFrame: Neither a no-op nor one call ``apply(text)`` within the limits. The library's own membership
            entries are rejected too; see `membership.py` for ours.
    """
    if command == NO_OP:
        return
    if len(command) > COMMAND_BYTES_MAX + _PICKLED_OVERHEAD_MAX:
        raise MalformedFrame(f"a log entry of {len(command)} bytes is too large")
    if not command or command[0] != REGULAR:
        raise MalformedFrame(f"a log entry of kind {command[0] if command else 'nothing'} is not allowed")
    match restricted_loads(command[1:]):
        case (0, (str() as text,)) if text.isascii() and len(text) <= COMMAND_BYTES_MAX:
            return
        case _:
            raise MalformedFrame("a log entry is not a ledger command")
