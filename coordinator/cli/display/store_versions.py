"""The warning of commands that are run to get rid of bytes: a bucket may keep them."""

from __future__ import annotations

from coordinator.cli.display.output import note


def note_earlier_versions(url: str | None, what: str) -> None:
    """Say it for a bucket, and for a store that is not known here. A client cannot see soft delete, so every bucket counts."""
    from protocol.storage.urls import BUCKET_EXTRAS

    if url is None or url.partition("://")[0] in BUCKET_EXTRAS:
        note(
            f"a bucket with versioning or soft delete still has {what}; "
            "remove its earlier versions, as docs/reference/storage.md says"
        )
