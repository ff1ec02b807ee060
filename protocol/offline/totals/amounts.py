"""Adds amounts without rounding, so that a total does not depend on the order of its parts."""

from __future__ import annotations

from decimal import Context, Decimal, InvalidOperation
from typing import Final, TypeAlias

Amount: TypeAlias = int | Decimal

_EXACT: Final = Context(prec=1_000)
"""The default context rounds after 28 digits, and a program may change it. Floats span about 650 digits."""


def amount_of(value: object) -> Amount:
    """Convert a field's value. A decimal is saved as text, None is 0, and a dict is the sum of its values.

    Raises:
        ValueError: It is not a finite number.
    """
    if isinstance(value, int):
        return value
    if value is None:
        return 0
    if isinstance(value, dict):
        total: Amount = 0
        for item in value.values():
            total = plus(total, amount_of(item))
        return total
    try:
        # A float counts as the number that it prints as, so 0.1 and 0.2 make 0.3.
        amount = Decimal(str(value)) if isinstance(value, str | float | Decimal) else None
    except InvalidOperation:
        amount = None
    if amount is None or not amount.is_finite():
        raise ValueError(f"it is a {type(value).__name__} that is not a finite number")
    return amount


def plus(left: Amount, right: Amount) -> Amount:
    """Return the exact sum."""
    return left + right if isinstance(left, int) and isinstance(right, int) else _EXACT.add(left, right)


def minus(left: Amount, right: Amount) -> Amount:
    """Return the exact difference."""
    return left - right if isinstance(left, int) and isinstance(right, int) else _EXACT.subtract(left, right)
