"""Programs that read or write encoded arrays may import these names from here. They are defined in `protocol.values.arrays`."""

from protocol.values.arrays import Header, encoded, read, split, with_arrays, written

__all__ = ["Header", "encoded", "read", "split", "with_arrays", "written"]
