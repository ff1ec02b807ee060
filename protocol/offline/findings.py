"""The report types of epoch verification, and the collector that turns errors into findings."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Literal, TypeAlias, TypeVar

import msgspec

from protocol.epochs.digests import PACKS_PREFIX, SNAPSHOTS_PREFIX
from protocol.errors import ObjectCorrupt, ObjectMissing, StoreError, UnsupportedVersion

if TYPE_CHECKING:
    from collections.abc import Callable

_T = TypeVar("_T")

SignatureState: TypeAlias = Literal["verified", "wrong", "missing", "not checked"]
FINDINGS_MAX: Final = 10_000
"""Findings in one report. A store in which everything is wrong must not fill the memory."""


class Finding(msgspec.Struct, frozen=True, kw_only=True):
    """One problem found by verification."""

    kind: str
    """``missing``, ``unreadable``, ``corrupt``, ``manifest``, ``signature``, ``foreign``, ``agents``,
    ``channel-table``, ``packs``, ``content``, or a kind of `protocol.snapshot.cut.Violation`."""
    key: str = ""
    """The object."""
    participant: str = ""
    channel: str = ""
    """``source->target``."""
    expected: str = ""
    found: str = ""
    detail: str
    errno: str = ""
    """For ``unreadable``: the name of the system's error, such as ``EIO``."""

    def __str__(self) -> str:
        """Format the kind, location and detail as one line."""
        place = self.channel or self.participant or self.key
        counts = f" (expected {self.expected}, found {self.found})" if self.expected or self.found else ""
        return f"{self.kind}{f' at {place}' if place else ''}: {self.detail}{counts}"


class VerifyReport(msgspec.Struct, frozen=True, kw_only=True):
    """The result of verifying one epoch."""

    epoch: int
    ok: bool
    """Whether nothing was found."""
    deep: bool
    manifest: str
    """Digest of the manifest's stored bytes, to compare with the ledger's; "" if it could not be read."""
    signature: SignatureState
    findings: tuple[Finding, ...]
    counts: dict[str, int]
    """What was looked at: members, agents, channels, items and messages in flight, packs, chunks, bytes."""
    notes: tuple[str, ...]


class StopVerification(Exception):
    """Ends a verification: the caller wanted the first finding only, or the report is full."""


class Findings:
    """Collects findings, counts and notes of one epoch.

    Raises from every method that finds something: `StopVerification`, when no more are wanted.
    """

    def __init__(self, *, stop_at_first: bool) -> None:
        self.findings: list[Finding] = []
        self.notes: list[str] = []
        self.counts: dict[str, int] = {}
        self._max = 1 if stop_at_first else FINDINGS_MAX

    def add(
        self,
        kind: str,
        detail: str,
        *,
        key: str = "",
        participant: str = "",
        channel: str = "",
        expected: object = "",
        found: object = "",
        errno: str = "",
    ) -> None:
        """Record a finding."""
        self.findings.append(
            Finding(
                kind=kind,
                key=key,
                participant=participant,
                channel=channel,
                expected=str(expected),
                found=str(found),
                detail=detail,
                errno=errno,
            )
        )
        if len(self.findings) >= self._max:
            self.notes.append(f"stopped after {len(self.findings)} finding{'s' if self._max > 1 else ''}")
            raise StopVerification

    def attempt(
        self, read: Callable[[], _T], *, key: str = "", participant: str = "", channel: str = "", place: str = ""
    ) -> _T | None:
        """What `read` returns, or None after its failure became a finding.

        Args:
            read: Raises `StoreError` or `UnsupportedVersion` if anything.
            key: The object that is read; "" when it is the content of several.
            participant: The participant that the data belongs to.
            channel: The channel that the data belongs to.
            place: What is read, for the detail.
        """
        prefix = f"{place}: " if place else ""
        errno = ""
        try:
            try:
                return read()
            except StoreError as error:
                # A local snapshot has several objects, and a manifest may have a member table.
                of_sleepers = key.startswith(SNAPSHOTS_PREFIX) and error.key.startswith(PACKS_PREFIX)
                key = error.key if of_sleepers or error.key.startswith(SNAPSHOTS_PREFIX) else key
                raise
        except ObjectMissing as error:
            kind = "missing"
            detail = error.reason
        except ObjectCorrupt as error:
            kind, detail = ("corrupt", error.reason) if key else ("content", f"{error.key}: {error.reason}")
        except UnsupportedVersion as error:
            kind = "manifest"
            detail = str(error)
        except StoreError as error:
            kind, errno = "unreadable", error.errno_name or ""
            detail = f"{errno}: {error.reason}" if errno else error.reason
        self.add(kind, prefix + detail, key=key, participant=participant, channel=channel, errno=errno)
        return None

    def count(self, name: str, more: int = 0) -> None:
        """Count what was looked at."""
        self.counts[name] = self.counts.get(name, 0) + more
