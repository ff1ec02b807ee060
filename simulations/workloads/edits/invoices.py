"""The classes of invoices. Each has two versions with the same name, of which the second adds an optional field."""

from __future__ import annotations

from dataclasses import field, make_dataclass
from functools import cache
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any, Protocol

import msgspec

if TYPE_CHECKING:
    from simulations.workloads.edits.plans import Pay


class Invoice(Protocol):
    """What all the classes have in common. `payee_of` reads the payee."""

    @property
    def cents(self) -> int:
        """The amount."""


def make_invoice(payment: Pay, *, has_new_field: bool) -> Invoice:
    """Create the invoice of a payment."""
    cls = _invoice_class(payment.shape, has_new_field=has_new_field)
    invoice: Invoice = cls(payee=payment.payee, cents=payment.cents)
    if hasattr(invoice, "_payee"):
        invoice._payee = payment.payee  # noqa: SLF001 - a model's constructor cannot set it
    return invoice


def payee_of(invoice: Any) -> str:  # noqa: ANN401 - the classes are generated
    """Return the payee, wherever the class keeps it."""
    payee = getattr(invoice, "_payee", None) or invoice.payee
    if isinstance(payee, str):
        return payee
    return str(payee.get_secret_value())


@cache
def _invoice_class(shape: str, *, has_new_field: bool) -> type[Any]:
    fields: list[Any] = [("payee", str), ("cents", int)]
    if shape == "struct":
        if has_new_field:
            fields.append(("note", str, ""))
        return msgspec.defstruct("StructInvoice", fields, module=__name__)
    # pydantic is an optional dependency, and the simulator must run without it.
    if shape == "dataclass" or find_spec("pydantic") is None:
        if has_new_field:
            fields.append(("note", str, field(default="")))
        return make_dataclass("DataclassInvoice", fields, namespace={"__module__": __name__})
    return _model_class(shape, has_new_field=has_new_field)


def _model_class(shape: str, *, has_new_field: bool) -> type[Any]:
    from pydantic import BaseModel, Field, PrivateAttr, SecretStr

    annotations: dict[str, type] = {"payee": str, "cents": int}
    namespace: dict[str, object] = {"__module__": __name__, "__annotations__": annotations}
    if shape == "excluded":
        namespace["payee"] = Field(exclude=True)
    elif shape == "secret":
        annotations["payee"] = SecretStr
    elif shape == "private":
        del annotations["payee"]
        namespace["_payee"] = PrivateAttr(default="")
    if has_new_field:
        annotations["note"] = str
        namespace["note"] = ""
    return type(f"{shape.title()}Invoice", (BaseModel,), namespace)
