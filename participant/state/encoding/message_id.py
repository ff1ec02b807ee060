"""`PrintedId`: bytes that print as hexadecimal digits."""

from __future__ import annotations


class PrintedId(bytes):
    """The id of a message. In an f-string it is text that is legal in a name: ``f"worker/{ctx.message_id}"``.

    Wherever it is saved, sent or compared, it is its bytes.
    """

    __slots__ = ()

    def __str__(self) -> str:
        return self.hex()

    def __format__(self, spec: str) -> str:
        return format(self.hex(), spec)

    def decode(self, *arguments: str, **keywords: str) -> str:
        """Without an encoding, return the digits. An id is no UTF-8, and FastAPI converts all bytes like this."""
        return super().decode(*arguments, **keywords) if arguments or keywords else self.hex()

    def __reduce__(self) -> tuple[type[bytes], tuple[bytes]]:
        return bytes, (bytes(self),)
