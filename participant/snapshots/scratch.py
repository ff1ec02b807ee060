"""The interface of the temporary files that hold sleeping agents' records and idempotency keys."""

from collections.abc import Callable
from typing import Protocol, TypeAlias


class Scratch(Protocol):
    """A temporary local file that is deleted with this object."""

    size: int

    def append(self, data: bytes) -> None:
        """Add bytes at the end."""
        ...

    def read(self, start: int, end: int) -> bytes:
        """The bytes from one offset up to another."""
        ...


NewScratch: TypeAlias = Callable[[], Scratch]
