"""Protects an epoch from garbage collection while a command copies it."""

from __future__ import annotations

import secrets
from contextlib import contextmanager
from typing import TYPE_CHECKING

from coordinator.cli.display.output import field, note
from coordinator.cli.exits import Exit, Failure
from protocol.limits import MANIFEST_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Iterator

    from coordinator.cli.arguments.settings import Session
    from protocol.ports import ObjectStore


@contextmanager
def holding(session: Session, store: ObjectStore, epoch: int, purpose: str) -> Iterator[str]:
    """Pin the epoch as a temporary savepoint if its coordinators are reachable. Yields the name, or ""."""
    name = f"{purpose}-{secrets.token_hex(4)}"
    pinned = _pin(session, store, epoch, name)
    try:
        yield name if pinned else ""
    finally:
        if pinned:
            try:
                session.client.call("DELETE", "savepoints", name)
            except Failure as failure:
                note(f"epoch {epoch} may stay a savepoint ({failure.message}): `cleancut epoch unpin {name}`")


def _pin(session: Session, store: ObjectStore, epoch: int, name: str) -> bool:
    from protocol.epochs.digests import digest, manifest_key

    named = (
        session.given.coordinators
        or session.env.get("CLEANCUT_COORDINATORS")
        or session.description.get("coordinators")
    )
    if not (named if session.home is None else session.home.runs):
        return False
    try:
        if field(session.client.get("policy"), "keep_all") is not False:
            return False
        manifest = digest(store.get(manifest_key(epoch), size_max=MANIFEST_BYTES_MAX))
        if field(session.client.get("epochs", epoch), "manifest") != manifest:
            return False  # these are the coordinators of another cluster
        session.client.call("POST", "epochs", epoch, "pin", body={"name": name})
    except Failure as failure:
        if failure.exit is not Exit.UNREACHABLE:
            note(f"retention may remove epoch {epoch} meanwhile, since it cannot be pinned: {failure.message}")
        return False
    return True
