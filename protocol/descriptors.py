"""Programs that fork may import this name from here. It is defined in `protocol.system.descriptors`."""

from protocol.system.descriptors import keep_from_children

__all__ = ["keep_from_children"]
