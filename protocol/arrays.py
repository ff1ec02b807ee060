"""Re-exports `protocol.values.arrays` for programs that read or write encoded arrays."""

from protocol.values.arrays import Header, encoded, read, split, with_arrays, written

__all__ = ["Header", "encoded", "read", "split", "with_arrays", "written"]
