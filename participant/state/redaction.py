"""``redact=`` of a field: what the hook returns is committed in place of the value.

It runs before the value is committed, not when an epoch is written. So the log of turns never has the secret either, and the next turn
sees what a restore would give it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from participant.state.encoding.schema import type_name
from protocol.errors import Unsavable

if TYPE_CHECKING:
    from collections.abc import Callable

    from participant.state.forms import Form


class RedactedForm:
    """A `Form` around one that keeps a value in one piece."""

    def __init__(self, form: Form, redact: Callable[[Any], Any]) -> None:
        self._form = form
        self._redact = redact

    def __getattr__(self, name: str) -> Any:  # noqa: ANN401 - the rest of `Form`
        return getattr(self._form, name)

    def save(self, value: object, agent: str, path: str) -> object:
        return self._redacted(self._form.save(value, agent, path), agent, path)

    def again(self, value: object, before: object, agent: str, path: str) -> object:
        stored = self._form.again(value, before, agent, path)
        return before if stored is before else self._redacted(stored, agent, path)

    def _redacted(self, stored: object, agent: str, path: str) -> object:
        copy = self._form.load(stored)  # the hook may change it, and the turn still needs its own
        try:
            kept = self._redact(copy)
        except Exception as error:  # noqa: BLE001 - the user's code; its message may quote the secret
            raise Unsavable(agent, path, type_name(copy), f"its redact function raised {type_name(error)}") from None
        return self._form.save(kept, agent, f"redacted {path}")
