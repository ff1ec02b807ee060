"""Verifies epochs using only the store: that the cut is consistent (promise P1), and that a restore has all it needs.

What is checked, in this order:
    1. The manifest: its form, canonical bytes, number, cluster, signature (where keys are given), Merkle root.
    2. Each member's local snapshot: digest, form, that it is of this epoch and participant, that it holds the agents
       that the manifest places there.
    3. The channel table against the two ends of each channel, and P1 by `protocol.snapshot.cut`.
    4. The list of packs; that each is there.
    5. Deep: each pack's digest, each chunk, and what the chunks hold (`protocol.offline.verify_contents`).

Rules:
    * A finding names object, participant or channel, what was expected and what was found. All findings are collected
      unless the caller wants only the first. A store that fails is a finding, too: an epoch that cannot be read cannot
      be restored.
    * Nothing is decoded before its digest is verified, and nothing is ever imported or unpickled.
    * Notes report harmless conditions, such as an unchecked signature or a deleted earlier manifest.

It does not see the ledger. The report has the manifest's digest, which can be compared with the one that the ledger
sealed.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Any

import msgspec

from protocol.epochs.digests import (
    EPOCH_MAX,
    EPOCHS_PREFIX,
    FORMAT_KEY,
    digest,
    epoch_of_key,
    manifest_key,
    pack_key,
    snapshot_key,
)
from protocol.epochs.documents import (
    channel_table,
    decode_manifest,
    merkle_root,
    packs_of,
)
from protocol.epochs.endorsements import ENDORSE_HINT
from protocol.epochs.genuine import GenuineManifests
from protocol.epochs.manifest import LAYERED, LocalSnapshot, Manifest, ManifestChannel, ManifestMember
from protocol.epochs.stored import filled_in, read_snapshot, with_members
from protocol.epochs.tombstones import is_abandoned
from protocol.errors import ConfigError, StoreError
from protocol.ids import Epoch, ParticipantId, TopologyVersion
from protocol.keys import ClusterKeys
from protocol.limits import KIB, MANIFEST_BYTES_MAX
from protocol.members import Member
from protocol.offline.findings import Finding, Findings, SignatureState, StopVerification, VerifyReport
from protocol.offline.verify_contents import ContentVerifier
from protocol.ports import ObjectStore
from protocol.shards import NO_SHARDS
from protocol.snapshot.cut import Violation, violations
from protocol.snapshot.topology import Topology

__all__ = ["Finding", "Verifier", "VerifyReport", "committed_epochs", "newest_epoch", "verify_all", "verify_epoch"]


def verify_epoch(
    store: ObjectStore,
    epoch: int,
    keys: ClusterKeys | None,
    *,
    deep: bool = True,
    stop_at_first: bool = False,
) -> VerifyReport:
    """Verify one epoch.

    Args:
        store: The cluster's store. Only read.
        epoch: The epoch number.
        keys: To check the signature; None: it is reported as not checked.
        deep: Also read every pack and chunk.
        stop_at_first: Stop at the first finding.

    Returns:
        The report; never raises for anything that the store holds or fails to give.
    """
    return Verifier(store, keys, deep=deep, stop_at_first=stop_at_first).verify(epoch)


def verify_all(
    store: ObjectStore, keys: ClusterKeys | None, *, deep: bool = True, stop_at_first: bool = False
) -> tuple[VerifyReport, ...]:
    """Verify every epoch that has a manifest, ascending. Objects that several epochs share are read once.

    Args:
        store: As `verify_epoch`.
        keys: As `verify_epoch`.
        deep: As `verify_epoch`.
        stop_at_first: Stop each epoch at its first finding; the other epochs are verified all the same.

    Raises:
        StoreError: The manifests cannot be listed.
    """
    verifier = Verifier(store, keys, deep=deep, stop_at_first=stop_at_first)
    return tuple(verifier.verify(epoch) for epoch in committed_epochs(store))


def committed_epochs(store: ObjectStore) -> tuple[Epoch, ...]:
    """Epochs that have a manifest, ascending. For display and checks; the newest epoch comes from the ledger."""
    return tuple(epoch for epoch in _listed(store) if not is_abandoned(store, epoch))


def newest_epoch(store: ObjectStore, *, before: int = EPOCH_MAX + 1) -> Epoch | None:
    """The newest epoch with a lower number that has a manifest. Reads as few objects as possible."""
    return next(
        (epoch for epoch in reversed(_listed(store)) if epoch < before and not is_abandoned(store, epoch)), None
    )


def _listed(store: ObjectStore) -> list[Epoch]:
    """Epochs with a manifest or a tombstone, ascending."""
    epochs = (epoch_of_key(key) for key in store.list(EPOCHS_PREFIX))
    return [epoch for epoch in epochs if epoch is not None]


class Verifier:
    """Verifies epochs of one store, caching which packs and chunks are intact.

    Without `chain` there is no note on the previous manifest, which costs a listing for each epoch.
    """

    def __init__(
        self,
        store: ObjectStore,
        keys: ClusterKeys | None,
        *,
        deep: bool = True,
        stop_at_first: bool = False,
        chain: bool = True,
    ) -> None:
        self._chain = chain
        self._store = store
        self._genuine = None if keys is None else GenuineManifests(store, keys)
        self._deep = deep
        self._stop_at_first = stop_at_first
        self._contents = ContentVerifier(store)

    def verify(self, epoch: int) -> VerifyReport:
        """Verify one epoch; see `verify_epoch`."""
        into = Findings(stop_at_first=self._stop_at_first)
        run = _EpochVerification(
            self._store, self._genuine, self._contents if self._deep else None, epoch, into, chain=self._chain
        )
        with suppress(StopVerification):
            run.check()
        return VerifyReport(
            epoch=epoch,
            ok=not into.findings,
            deep=self._deep,
            manifest=run.digest,
            signature=run.signature,
            findings=tuple(into.findings),
            counts=into.counts,
            notes=tuple(into.notes),
        )


class _EpochVerification:
    """One epoch being verified."""

    def __init__(
        self,
        store: ObjectStore,
        genuine: GenuineManifests | None,
        contents: ContentVerifier | None,
        epoch: int,
        into: Findings,
        *,
        chain: bool,
    ) -> None:
        self._chain = chain
        self._store = store
        self._genuine = genuine
        self._contents = contents
        self._epoch = epoch
        self._key = ""
        self._findings = into
        self.digest = ""
        self.signature: SignatureState = "not checked"

    def check(self) -> None:
        """Run all checks in order. Raises `StopVerification`."""
        self._key = self._findings.attempt(partial(manifest_key, self._epoch), key=EPOCHS_PREFIX) or ""
        data = self._get(self._key, MANIFEST_BYTES_MAX) if self._key else None
        if data is None:
            return
        self.digest = digest(data)
        manifest = self._findings.attempt(partial(decode_manifest, data, name=self._key), key=self._key)
        if manifest is None:
            return
        self._check_signature(data, manifest)
        outline = self._findings.attempt(partial(with_members, self._store, manifest), key=self._key)
        if outline is None:
            return
        if not outline.parts:
            self._check_manifest(outline)
        snapshots = {
            member.participant: snapshot
            for member in outline.members
            if (snapshot := self._check_member(outline, member)) is not None
        }
        manifest = filled_in(outline, snapshots)
        if outline.parts:
            self._check_manifest(manifest)
        running = {member.participant for member in manifest.members if not member.left}
        at_cut = {name: snapshot for name, snapshot in snapshots.items() if name in running}
        self._check_table(manifest, at_cut)
        self._check_cut(manifest, at_cut)
        packs = self._check_packs(manifest, snapshots)
        if self._contents is not None:
            self._contents.check(packs, snapshots, self._findings)
            return
        for pack in packs:
            self._findings.attempt(partial(self._store.size, pack_key(pack)), key=pack_key(pack))

    # --- the manifest -----------------------------------------------------------------------------------------------

    def _check_signature(self, data: bytes, manifest: Manifest) -> None:
        if self._genuine is None:
            self._findings.notes.append("the signature was not checked: no secret was given")
        elif not manifest.signature:
            self.signature = "missing"
            self._findings.add("signature", "the manifest is not signed", key=self._key)
        else:
            is_genuine = self._findings.attempt(partial(self._genuine.accepts, data, manifest), key=self._key)
            if is_genuine is None:
                return  # the store has failed, which says nothing about the signature
            self.signature = "verified" if is_genuine else "wrong"
            if not is_genuine:
                problem = "the signature does not verify: the manifest was changed, or signed with another secret"
                self._findings.add("signature", f"{problem}; {ENDORSE_HINT}", key=self._key)

    def _check_manifest(self, manifest: Manifest) -> None:
        self._findings.count("members", len(manifest.members))
        self._findings.count("agents", sum(len(member.agents) for member in manifest.members))
        self._findings.count("channels", len(manifest.channels))
        self._expect("manifest", "the manifest is stored under another epoch's key", self._epoch, manifest.epoch)
        root = merkle_root(manifest.members, manifest.channels)
        self._expect("manifest", "the Merkle root does not match its members and channels", root, manifest.merkle_root)
        cluster = self._cluster_of_store()
        if cluster is not None:
            self._expect("foreign", "the manifest belongs to another cluster", cluster, manifest.cluster)
        if self._chain:
            self._note_chain(manifest)

    def _expect(self, kind: str, detail: str, expected: object, found: object) -> None:
        if expected != found:
            self._findings.add(kind, detail, key=self._key, expected=expected, found=found)

    def _cluster_of_store(self) -> str | None:
        data = self._get(FORMAT_KEY, 4 * KIB)
        if data is None:
            return None
        try:
            return str(msgspec.json.decode(data, type=dict[str, Any]).get("cluster"))
        except msgspec.MsgspecError, UnicodeDecodeError, RecursionError, ValueError:
            self._findings.add("corrupt", "not a valid store format file", key=FORMAT_KEY)
            return None

    def _note_chain(self, manifest: Manifest) -> None:
        try:
            earlier = newest_epoch(self._store, before=self._epoch)
            before = (
                "" if earlier is None else digest(self._store.get(manifest_key(earlier), size_max=MANIFEST_BYTES_MAX))
            )
        except StoreError as error:
            self._findings.notes.append(f"the chain was not followed: {error}")
            return
        if before == manifest.previous:
            return
        if not manifest.previous:
            self._findings.notes.append(f"it names no previous manifest, though that of epoch {earlier} is there")
            return
        self._findings.notes.append(
            f"the previous manifest, {manifest.previous[:19]}..., is not the newest earlier one in the store: "
            "retention "
            "removed it, its epoch was sealed and abandoned, or an older epoch was restored"
        )

    # --- members ----------------------------------------------------------------------------------------------------

    def _check_member(self, manifest: Manifest, member: ManifestMember) -> LocalSnapshot | None:
        """The member's local snapshot, if its bytes are the right ones."""
        name = member.participant
        key = snapshot_key(member.snapshot)
        snapshot = self._findings.attempt(
            partial(read_snapshot, self._store, member.snapshot), key=key, participant=name
        )
        if snapshot is None:
            return None
        own = {"epoch": manifest.epoch, "incarnation": manifest.incarnation}
        if snapshot.format == LAYERED and not any(channel.messages for channel in snapshot.incoming):
            own["epoch"] = min(manifest.epoch, snapshot.epoch)  # it may be reported again
        if member.left:
            own = {"epoch": member.left.epoch, "session": member.session}
        for field, expected in {"cluster": manifest.cluster, **own}.items():
            found = getattr(snapshot, field)
            if expected != found:
                detail = f"the local snapshot is of another {field}"
                self._findings.add("foreign", detail, key=key, participant=name, expected=expected, found=found)
        snapshot_shards = snapshot.shards or NO_SHARDS
        shards = member.shards or NO_SHARDS if member.left else snapshot_shards
        if shards:
            self._findings.count("agents", sum(agent.id in shards for agent in snapshot.agents))
        if shards - snapshot_shards:
            self._findings.add(
                "agents", f"the local snapshot lacks {shards - snapshot_shards}", key=key, participant=name
            )
        if manifest.parts and not member.left:
            return snapshot  # an outline places no agents: the snapshot does
        placed = tuple(sorted(member.agents))
        held = tuple(agent.id for agent in snapshot.agents if agent.id not in snapshot_shards)
        # A member that released only some shards kept receiving messages for the others.
        fully_suspended = member.left and (member.agents or not snapshot_shards - shards)
        if fully_suspended and any(channel.messages for channel in snapshot.incoming):
            self._findings.add("agents", "messages were on their way to suspended agents", key=key, participant=name)
        if placed != held and not (member.left and {*placed} <= {*held}):
            self._findings.add(
                "agents",
                "the local snapshot does not hold the agents that the manifest places there",
                key=key,
                participant=name,
                expected=", ".join(placed) or "none",
                found=", ".join(held) or "none",
            )
        return snapshot

    # --- channels ---------------------------------------------------------------------------------------------------

    def _check_table(self, manifest: Manifest, snapshots: dict[str, LocalSnapshot]) -> None:
        reported = {(row.source, row.target): row for row in channel_table(snapshots)}
        written = {(row.source, row.target): row for row in manifest.channels}
        members = frozenset(member.participant for member in manifest.members)
        for channel in sorted({*reported, *written}):
            expected = _row(reported.get(channel))
            found = _row(written.get(channel))
            name = "->".join(channel)
            if not members.issuperset(channel):
                self._findings.add(
                    "channel-table", "a channel of a participant that is not a member", key=self._key, channel=name
                )
            elif snapshots.keys() >= set(channel) and expected != found:
                self._findings.add(
                    "channel-table",
                    "the manifest's row is not what the two ends reported",
                    key=self._key,
                    channel=name,
                    expected=expected,
                    found=found,
                )

    def _check_cut(self, manifest: Manifest, snapshots: dict[str, LocalSnapshot]) -> None:
        topology = self._topology(manifest)
        if topology is None:
            return
        for violation in violations(topology, {ParticipantId(name): snapshot for name, snapshot in snapshots.items()}):
            # A local snapshot that could not be read is a finding already. Its channels cannot be checked.
            ends: tuple[str, ...] = violation.channel or ()
            if violation.participant is not None:
                unread = (end for end in ends if manifest.format == LAYERED and topology.member(ParticipantId(end)))
                ends = (violation.participant, *unread)
            if all(end in snapshots for end in ends):
                self._add_violation(violation)

    def _topology(self, manifest: Manifest) -> Topology | None:
        targets: dict[str, list[str]] = {}
        for row in manifest.channels:
            targets.setdefault(row.source, []).append(row.target)
        members = tuple(
            Member(
                id=member.participant,
                session=member.session,
                agents=member.agents,
                targets=tuple(targets.get(member.participant, ())),
            )
            for member in manifest.members
        )
        try:
            return Topology(TopologyVersion(manifest.topology), members)
        except ConfigError as error:
            self._findings.add("manifest", f"its members do not form a valid topology: {error}", key=self._key)
            return None

    def _add_violation(self, violation: Violation) -> None:
        self._findings.add(
            violation.kind,
            violation.detail,
            participant=violation.participant or "",
            channel=str(violation.channel) if violation.channel is not None else "",
            expected="" if violation.sent is None else f"sent {violation.sent}",
            found="" if violation.received is None else f"received {violation.received}",
        )

    # --- packs ------------------------------------------------------------------------------------------------------

    def _check_packs(self, manifest: Manifest, snapshots: dict[str, LocalSnapshot]) -> list[str]:
        """Compare the list of packs with what the local snapshots name; all of them, sorted."""
        named = packs_of(snapshots.values())
        listed = frozenset(manifest.packs)
        # A leader of an older build does not know of dead letters and replies, so it does not list their packs.
        excused = {
            ref.pack
            for snapshot in snapshots.values()
            for agent in snapshot.agents
            for ref in (*agent.letters, *agent.replies)
        }
        for pack in named:
            if pack not in listed and pack not in excused:
                self._findings.add(
                    "packs", "a local snapshot names this pack and the manifest does not list it", key=pack_key(pack)
                )
        if len(snapshots) == len(manifest.members):
            needed = frozenset(named)
            for pack in manifest.packs:
                if pack not in needed:
                    self._findings.add(
                        "packs", "the manifest lists this pack and no local snapshot names it", key=pack_key(pack)
                    )
        self._findings.count("packs", len(manifest.packs))
        return sorted({*manifest.packs, *named})

    def _get(self, key: str, size_max: int, *, participant: str = "") -> bytes | None:
        return self._findings.attempt(
            partial(self._store.get, key, size_max=size_max), key=key, participant=participant
        )


def _row(row: ManifestChannel | None) -> str:
    if row is None:
        return "no row"
    return f"sent {row.sent}, received {row.received}, recorded {row.recorded}, messages {row.messages}, {row.digest}"
