"""Mutants of the HTTP API and its clients."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher

# ruff: noqa: ANN401 - each function takes what the patched one takes


def new_token(patcher: Patcher) -> None:
    """A client generates a new idempotency key for each attempt."""
    from participant.runtime.api.calling.api_link import ApiLink

    def make(open_: Any) -> Any:
        def forgetful(self: ApiLink, method: str, path: str, *, body: Any = None, **kwargs: Any) -> Any:
            if body and body.get("token", "").startswith("client-"):
                body["token"] += "x"
            return open_(self, method, path, body=body, **kwargs)

        return forgetful

    patcher.method(ApiLink, "open", make)


def stream_from_start(patcher: Patcher) -> None:
    """The routes ignore where a listener that reconnects has been."""
    from coordinator.runtime.api import streams

    patcher.method(streams, "last_id", lambda _: lambda request: "")


def silent_unnamed(patcher: Patcher) -> None:
    """A listing treats an unresponsive participant as having no entries."""
    from coordinator.runtime.api.operator_requests import OperatorRequests

    def make(try_asking: Any) -> Any:
        async def hopeful(self: OperatorRequests, record: Any, what: Any) -> Any:
            asked = await try_asking(self, record, what)
            return asked._replace(document=asked.document or {})

        return hopeful

    patcher.method(OperatorRequests, "try_asking", make)
