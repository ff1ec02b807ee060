"""Lets state of an earlier release load as it did, although a value in it fits two classes of a union. No I/O.

Releases up to 0.8.0 have read such a value as the first member, and its bytes do not tell whether the union is older
than the upgrade. So it is refused only in a *checked* field, whose last writer had found no such value in it
(`FieldRef.checked`). The mark is stored with the bytes, so it is still right for an agent that has slept through many
epochs and deploys.

A field that has not been saved since the upgrade counts as checked if the catalogs show that it has never had a union.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeAlias

from participant.state.encoding.ambiguity import FirstMember, Naming, read_by
from participant.state.warn_once import warn_once
from protocol.control.catalogs import Catalog, declared_states

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from participant.agents.persistence.migrations import SavedField
    from participant.state.history import Cell
    from protocol.values.field_types import DeclaredState, FieldType

FieldNames: TypeAlias = dict[tuple[str, int], set[str]]
"""By kind and state version."""


def naming_in(cell: Cell) -> Naming | None:
    """Return what is known about the classes in a field, or None if its type has no place for a record."""
    return getattr(cell, "naming", None)


def is_checked(cell: Cell) -> bool:
    """Whether a field is saved as checked."""
    return naming_in(cell) in {Naming.CHECKED, Naming.UNKNOWN}


def gains_marks(cells: Mapping[str, Cell], fields: Mapping[str, SavedField]) -> bool:
    """Whether the load has found a field to be checked that was not saved as such."""
    return any(is_checked(cell) and not fields[name].checked for name, cell in cells.items() if name in fields)


def load_field(cell: Cell, load: Callable[[], None], *, checked: bool) -> None:
    """Load a saved field. Unless it is `checked`, an ambiguous value is read as the first member."""
    if naming_in(cell) is not None:
        cell.naming = Naming.CHECKED if checked else Naming.UNKNOWN  # type: ignore[attr-defined]
    read_field(cell, load)


def read_field(cell: Cell, read: Callable[[], None]) -> None:
    """Decode a field, or the logged changes to it. Those on top of an unchecked field may be an earlier release's."""
    if naming_in(cell) in {None, Naming.CHECKED}:
        read()
        return
    reader = FirstMember()
    with read_by(reader):
        read()
    if reader.has_chosen:
        cell.naming = Naming.AMBIGUOUS  # type: ignore[attr-defined]
        warn_once(
            f"kind {cell.state.agent_id.partition('/')[0]}: an earlier release has saved self.{cell.name} with a value "
            "that fits two classes of a union. It is read as the first, so keep their order"
        )


def fields_without_unions(catalogs: Iterable[Catalog]) -> FieldNames:
    """Find the fields that earlier releases have declared, always without a union.

    Only their last state version counts. State of a lower one may still have to pass a migration of that time.
    """
    history: dict[str, list[DeclaredState]] = {}
    for catalog in catalogs:
        for kind, state in declared_states(catalog.data).items():
            if kind in catalog.kinds and not state.checks_unions:
                history.setdefault(kind, []).append(state)
    found: FieldNames = {}
    for kind, states in history.items():
        fields = [field for state in states for field in state.fields.items()]
        doubtful = {name for name, declared in fields if _may_have_union(declared)}
        found[kind, max(state.version for state in states)] = {name for name, _ in fields} - doubtful
    return found


def _may_have_union(declared: FieldType) -> bool:
    """A union is described as ``any``. So is a part that is too deep, and a tuple is a list without an `item`."""
    if declared.name in {"any", "keyed"} or (declared.name == "list" and declared.item is None):
        return True
    parts = [*declared.fields.values(), declared.item]
    return any(_may_have_union(part) for part in parts if part is not None)


def with_marks(
    agent: str, fields: Mapping[str, SavedField], version: int, without_unions: FieldNames
) -> Mapping[str, SavedField]:
    """Mark the fields that are known to have had no union as checked."""
    names = without_unions.get((agent.partition("/")[0], version))
    if not names:
        return fields
    return {name: field._replace(checked=True) if name in names else field for name, field in fields.items()}
