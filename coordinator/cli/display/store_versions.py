"""Warns that a versioned bucket may retain data that a command deleted or overwrote."""

from __future__ import annotations

from coordinator.cli.display.output import note


def note_earlier_versions(url: str | None, what: str) -> None:
    """Warn for any bucket or unknown store, since a client cannot detect soft delete."""
    from protocol.storage.urls import BUCKET_EXTRAS

    if url is None or url.partition("://")[0] in BUCKET_EXTRAS:
        note(
            f"a bucket with versioning or soft delete still has {what}; "
            "remove its earlier versions, as docs/reference/storage.md says"
        )
