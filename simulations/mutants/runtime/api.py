"""Mutants of the HTTP API and its clients."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from simulations.mutants import setups
from simulations.mutants.registry import mutant
from simulations.options import Fault
from simulations.world.event_queue import MS, SECOND

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher

# ruff: noqa: ANN401 - each function takes what the patched one takes


@mutant(
    "repeated-under-new-token",
    caught_by="I6 I29",
    faults=(),
    world={**setups.SMALL, **setups.API, "nodes": 2},
    **setups.OUTSIDE,
)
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


@mutant(
    "stream-from-start", caught_by="I58", faults=(), world={**setups.SMALL, **setups.API, "nodes": 2}, **setups.CALLS
)
def stream_from_start(patcher: Patcher) -> None:
    """A listener that reconnects gets its stream from the start.

    The routes ignore where a listener that reconnects has been.
    """
    from coordinator.runtime.api import streams

    patcher.method(streams, "last_id", lambda _: lambda request: "")


@mutant(
    "silent-unnamed",
    caught_by="P10",
    faults=(Fault(kind="pause", at_ns=SECOND, for_ns=3 * SECOND, who="p2"),),
    world={**setups.SMALL, **setups.API, "nodes": 2, "lease_ns": 1500 * MS},
    **setups.CALLS,
)
def silent_unnamed(patcher: Patcher) -> None:
    """A listing treats an unresponsive participant as having no entries."""
    from coordinator.runtime.api.operator_requests import OperatorRequests

    def make(try_asking: Any) -> Any:
        async def hopeful(self: OperatorRequests, record: Any, what: Any) -> Any:
            asked = await try_asking(self, record, what)
            return asked._replace(document=asked.document or {})

        return hopeful

    patcher.method(OperatorRequests, "try_asking", make)
