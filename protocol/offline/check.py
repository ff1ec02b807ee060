"""Verifies every epoch in a store, and finds unreferenced objects."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from functools import partial

import msgspec

from protocol.epochs.digests import FORMAT_KEY, manifest_key
from protocol.epochs.tombstones import is_abandoned
from protocol.epochs.walk import Seen, walk_epoch
from protocol.errors import ObjectMissing, StoreError, UnsupportedVersion
from protocol.history.names import ListedSegment, segments_in
from protocol.history.segments import Segment
from protocol.keys import ClusterKeys
from protocol.offline.findings import Finding, Findings
from protocol.offline.retained_epochs import CONTENT_PREFIXES, CachingReader, Progress, each_epoch, is_removed
from protocol.offline.verify import Verifier
from protocol.ports import ObjectStore


class StoreCheck(msgspec.Struct):
    """The result of `check_store`."""

    whole: list[int] = []
    findings: dict[Finding, list[int]] = {}
    """Finding -> the epochs that it affects."""
    orphans: dict[str, int] | None = None
    """Key -> size of each unreferenced object. None if a corrupt epoch makes this impossible to determine."""


def check_store(
    store: ObjectStore,
    sizes: Mapping[str, int],
    keys: ClusterKeys | None,
    *,
    deep: bool,
    sealed: Mapping[int, str],
    progress: Progress,
) -> StoreCheck:
    """Check all epochs, and the history. What several share is read once.

    Args:
        store: Only read.
        sizes: The store's listing: key -> bytes.
        keys: To check signatures; None: they are not checked.
        deep: Read the packs, too.
        sealed: Epoch -> digest of its manifest, for those that the ledger keeps.
        progress: Called between epochs.

    Raises:
        StoreError: The store fails as a whole.
    """
    cached = CachingReader(store, pack_sizes=not deep)
    verifier = Verifier(cached, keys, deep=deep, chain=False)
    result = StoreCheck()
    complete = True
    referenced: set[str] = set()
    seen = Seen()
    for epoch in each_epoch({**dict.fromkeys(map(manifest_key, sealed), 0), **sizes}, progress):
        report = verifier.verify(epoch)
        findings = report.findings
        if any(finding.kind == "unreadable" for finding in findings):
            store.size(FORMAT_KEY)  # an outage ends the check
        elif findings and epoch not in sealed and (is_removed(store, epoch) or is_abandoned(cached, epoch)):
            continue
        if not findings and sealed.get(epoch, report.manifest) != report.manifest:
            detail = "this is not the manifest that the coordinators sealed"
            findings = (
                Finding(
                    kind="foreign",
                    key=manifest_key(epoch),
                    detail=detail,
                    expected=sealed[epoch],
                    found=report.manifest,
                ),
            )
        for finding in dict.fromkeys(findings):
            result.findings.setdefault(finding, []).append(epoch)
        if not findings:
            result.whole.append(epoch)
        try:
            referenced.update(ref.key for ref in walk_epoch(cached, epoch, seen=seen))
        except StoreError, UnsupportedVersion:
            complete = False
    for segment in segments_in(sizes.items()):
        into = Findings(stop_at_first=False)
        into.attempt(partial(_check_segment, store, segment, deep=deep), key=segment.key)
        result.findings.update({finding: [] for finding in into.findings})
    if complete:
        result.orphans = {
            key: size for key, size in sizes.items() if key.startswith(CONTENT_PREFIXES) and key not in referenced
        }
    return result


def _check_segment(store: ObjectStore, segment: ListedSegment, *, deep: bool) -> None:
    with suppress(ObjectMissing):  # it was merged into another one meanwhile
        Segment(store, segment, whole=deep)
