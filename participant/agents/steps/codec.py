"""`Codec`: how a step records a result that cannot be saved as it is."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, slots=True)
class Codec:
    """For ``ctx.step(..., codec=Codec(encode, decode))``. The handler gets the decoded value, even the first time.

    Attributes:
        encode: Turns the result into bytes, text or plain data; or into the savable type that its annotation names.
        decode: Turns that into a result again.
    """

    encode: Callable[[Any], Any]
    decode: Callable[[Any], Any]

    def __post_init__(self) -> None:
        if not all(map(callable, (self.encode, self.decode))):
            raise TypeError("Codec(encode, decode) takes two functions")
