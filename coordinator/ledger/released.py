"""Pickled state may name these classes here. They are defined in `coordinator.ledger.public`."""

from coordinator.ledger.public import Ledger

__all__ = ["Ledger"]
