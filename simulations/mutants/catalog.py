"""The registry of mutants: deliberate bugs that test the simulator's oracles. `Options.mutant` selects one.

A mutant patches Cleancut's code for one run. Its entry also lists the options and faults that the bug needs in order to
have an effect. By default, the leader's own validation of each cut (the assembler) is disabled, so that an oracle has
to find the bug. Each mutant must be caught within 2,000 seeds.

`cleancut simulate mutants --write simulations/mutants/README.md` updates the table of results.
"""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, Literal

from simulations.mutants.epochs import history as at_history
from simulations.mutants.epochs import left_out as at_left_out
from simulations.mutants.epochs import markers as at_markers
from simulations.mutants.epochs import offline as at_offline
from simulations.mutants.epochs import policies as at_policies
from simulations.mutants.epochs import reports as at_reports
from simulations.mutants.epochs import retention as at_retention
from simulations.mutants.epochs import rewrites as at_rewrites
from simulations.mutants.epochs import rules as at_rules
from simulations.mutants.epochs import snapshots as at_snapshots
from simulations.mutants.epochs import stores as at_store
from simulations.mutants.epochs import totals as at_totals
from simulations.mutants.execution import admission as at_admission
from simulations.mutants.execution import batches as at_batches
from simulations.mutants.execution import calls as at_calls
from simulations.mutants.execution import cancels as at_cancels
from simulations.mutants.execution import dead_letters as at_letters
from simulations.mutants.execution import edited_waits as at_waits
from simulations.mutants.execution import edits as at_edits
from simulations.mutants.execution import exact_replay, one_turn
from simulations.mutants.execution import half_done as at_half_done
from simulations.mutants.execution import limits as at_limits
from simulations.mutants.execution import long_turns as at_long_turns
from simulations.mutants.execution import mistakes as at_mistakes
from simulations.mutants.execution import refused_outputs as at_refused_outputs
from simulations.mutants.execution import replay as at_replay
from simulations.mutants.execution import replay_rule as at_replay_rule
from simulations.mutants.execution import sagas as at_sagas
from simulations.mutants.execution import schedules as at_schedules
from simulations.mutants.execution import shown as at_shown
from simulations.mutants.execution import sleep as at_sleep
from simulations.mutants.execution import streams as at_streams
from simulations.mutants.execution import tasks as at_tasks
from simulations.mutants.execution import turns as at_turns
from simulations.mutants.execution import undo as at_undo
from simulations.mutants.execution import waiting as at_waiting
from simulations.mutants.execution import workflows as at_workflows
from simulations.mutants.hosting import busy as at_busy
from simulations.mutants.hosting import drain as at_drain
from simulations.mutants.hosting import handovers as at_handovers
from simulations.mutants.hosting import keys as at_keys
from simulations.mutants.hosting import mixed_versions as at_versions
from simulations.mutants.hosting import placement as at_placement
from simulations.mutants.hosting import shards as at_shards
from simulations.mutants.hosting import strays as at_strays
from simulations.mutants.recovery import carried
from simulations.mutants.recovery import detection as at_detection
from simulations.mutants.recovery import disasters as at_disasters
from simulations.mutants.recovery import election as at_election
from simulations.mutants.recovery import leases as at_leases
from simulations.mutants.recovery import recovery_workers as at_recovery_workers
from simulations.mutants.recovery import refusals as at_refusals
from simulations.mutants.recovery import rollbacks as at_recovery
from simulations.mutants.runtime import api as at_api
from simulations.mutants.runtime import drivers as at_drivers
from simulations.mutants.runtime import edges as at_edges
from simulations.mutants.runtime import external as at_external
from simulations.mutants.runtime import layers as at_layers
from simulations.options import LEADER, PATIENT_NS, Fault
from simulations.oracles.election import STEP_DOWN_NS
from simulations.world.event_queue import MS, SECOND
from simulations.world.patcher import Patcher

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping


@dataclass(frozen=True, kw_only=True)
class Mutant:
    """A deliberate bug and the kind of run that exposes it."""

    what: str
    """A one-line description of the bug."""
    patch: Callable[[Patcher], None]
    blind: bool = True
    """Switch the assembler's checks off."""
    recovery: bool = False
    """Needs `Options.recovery`: the bug is in rollbacks."""
    elsewhere: bool = False
    """Needs `Options.elsewhere`: the bug is in placement or renames."""
    turns: bool = False
    """Needs turn logs."""
    deploys: bool = False
    """Needs `Options.deploys`: the bug is in handovers."""
    adaptive: bool = False
    """Needs the adaptive policy, which skips epochs."""
    collects: bool = False
    """Needs garbage collection of epochs."""
    asks: bool = False
    """Needs operator requests that are timed to a failpoint."""
    cut_off: bool = False
    """Needs a partitioned host: the bug is in effect leases."""
    blocked: bool = False
    """Needs a blocked event loop."""
    markers: Literal["all", "in-use", "mixed"] = "all"
    """The value of `Options.markers` in its runs."""
    faults: tuple[str | Fault, ...] | None = None
    """Fixed faults or fault kinds, for a bug that random faults rarely expose. None keeps the seed's faults."""
    world: Mapping[str, Any] = field(default_factory=dict)
    """Options that override the generated ones."""
    workload: str | None = None
    """The only workload that exposes the bug, or None for any."""


@contextmanager
def mutant_enabled(name: str) -> Iterator[None]:
    """Switch a mutant on for one run; "" for none.

    Raises:
        KeyError: There is no such mutant.
    """
    patcher = Patcher()
    try:
        if name:
            mutant = MUTANTS[name]
            if mutant.blind:
                _disable_cut_validation(patcher)
            mutant.patch(patcher)
        yield
    finally:
        patcher.undo()


def _disable_cut_validation(patcher: Patcher) -> None:
    """Switch off the checks of the assembler and of channels."""
    import coordinator.leader.assembler as assembler
    import protocol.offline.verify as verify
    import protocol.snapshot.cut as cut

    patcher.method(cut, "check_cut", lambda _: lambda *_args, **_more: None)
    patcher.method(verify, "violations", lambda _: lambda *_args, **_more: iter(()))
    patcher.method(assembler, "_mismatch", lambda _: lambda *_args: None)


_ELSEWHERE: Final[dict[str, Any]] = {"blind": False, "recovery": True, "elsewhere": True}
_LONG_TURNS: Final[dict[str, Any]] = {"blind": False, "workload": "long-turns"}
_SAME_WAY: Final[dict[str, Any]] = {"blind": False, "workload": "same-way"}
_CANCELS: Final[dict[str, Any]] = {"blind": False, "workload": "cancels"}
_ANY_ORDER: Final[dict[str, Any]] = {"blind": False, "workload": "any-order"}
_SUB_AGENTS: Final[dict[str, Any]] = {"blind": False, "workload": "sub-agents"}
_FLEET: Final[dict[str, Any]] = {"blind": False, "workload": "fleet"}
_ONE_URL: Final[dict[str, Any]] = {"blind": False, "workload": "one-url"}
_RULES: Final[dict[str, Any]] = {"blind": False, "workload": "rules"}
_CUT_OFF: Final[dict[str, Any]] = {"blind": False, "cut_off": True}
_API: Final = {"api": True, "listens": True, "broker": False, "namesake": False}
_STRAIGHT: Final[dict[str, Any]] = {**_CUT_OFF, "world": _API}
_CALLS: Final[dict[str, Any]] = {"blind": False, "recovery": True, "workload": "calls"}
_SHARDS: Final[dict[str, Any]] = {**_CALLS, "deploys": True, "workload": "customers"}
_SLEEP: Final[dict[str, Any]] = {**_SHARDS, "workload": "guests"}
_WAITERS: Final[dict[str, Any]] = {"blind": False, "workload": "waiters"}
_ROTA: Final[dict[str, Any]] = {**_SHARDS, "workload": "rota"}
_BACKLOG: Final[dict[str, Any]] = {"blind": False, "workload": "backlog"}
_FAILING: Final[dict[str, Any]] = {"blind": False, "recovery": True, "workload": "failing"}
_OUTSIDE: Final[dict[str, Any]] = {"blind": False, "recovery": True, "workload": "orders"}
_OFFLINE: Final[dict[str, Any]] = {
    "blind": False,
    "workload": "growth",
    "faults": (),
    "world": {
        "offline": True,
        "nodes": 2,
        "coordinators": 1,
        "disk": False,
        "faults_ns": 2 * SECOND,
        "interval_ns": 500 * MS,
    },
}
_TURNS: Final[dict[str, Any]] = {"recovery": True, "turns": True}
"""Properties that all mutants of one kind share."""
_SMALL: Final = {"nodes": 3, "topology": "mesh", "faults_ns": 4 * SECOND, "interval_ns": 300 * MS, "store_ns": 5 * MS}
"""A small cluster in which epochs commit during the fault phase."""
_BUSY: Final = {
    **_SMALL,
    "workload": "bank",
    "tick_ns": 60 * MS,
    "burst": 3,
    "latency_ns": 5 * MS,
    "jitter_ns": 40 * MS,
}
"""Like `_SMALL`, with messages in flight at most cuts."""
_BRIEF: Final = {**_SMALL, "workload": "bank", "nodes": 2, "coordinators": 1, "tick_ns": 200 * MS, "faults_ns": MS}
"""A minimal cluster, for bugs that a component check after the run finds."""
_READER: Final[dict[str, Any]] = {"faults": (), "world": {**_BRIEF, "reader": True}}
_MQTT: Final[dict[str, Any]] = {"faults": (), "world": {**_BRIEF, "transports": True, "broker": True}}
_WEBSOCKET: Final[dict[str, Any]] = {"faults": (), "world": {**_BRIEF, "transports": True, "broker": False}}
_SEALED: Final[dict[str, Any]] = {"faults": (), "world": {**_BUSY, "sealed": True, "faults_ns": 2 * SECOND}}
_OVERLAPPING: Final = {**_BUSY, "max_concurrent": 3, "interval_ns": 20 * MS, "pause_ns": 0, "faults_ns": 2 * SECOND}
"""Each epoch starts while the previous one is still recording channels."""
_SELDOM: Final = {
    **_SMALL,
    "workload": "hot-spot",
    "tick_ns": 2 * SECOND,
    "latency_ns": 40 * MS,
    "faults_ns": 9 * SECOND,
}
"""Jobs are rare, so one can be in flight to a participant whose state has not changed."""
_SLOW: Final = {"interval_ns": 3 * SECOND, "max_concurrent": 1, "tick_ns": SECOND, "burst": 1, "deep": False}
"""For bugs that show only when minutes have passed: little happens in them, so the run is short."""
_PAIR: Final = {**_SMALL, "nodes": 2, "coordinators": 1, "spares": 0, "by_hand": False, "disk": False, "deep": False}
"""Two participants that recover without an operator."""
_BANK_PAIR: Final = {**_PAIR, "workload": "bank", "tick_ns": 100 * MS, "burst": 2, "interval_ns": SECOND}
"""Like `_PAIR`, with many turns between two epochs."""
_MANY_JOBS: Final = {"faults_ns": 20 * SECOND, "interval_ns": 3 * SECOND, "by_hand": False}
"""A long run, for bugs that only a rare kind of job exposes."""


def _repeated(
    kind: str, times_ms: Iterable[int], *, for_ms: int = 50, who: str = "", point: str = "", nth: int = 1
) -> tuple[Fault, ...]:
    """Return the same fault at each of these times."""
    return tuple(Fault(kind=kind, at_ns=at * MS, for_ns=for_ms * MS, who=who, point=point, nth=nth) for at in times_ms)


MUTANTS: Final[dict[str, Mutant]] = {
    "late-marker": Mutant(what="a message overtakes the marker", patch=at_snapshots.late_marker),
    "late-marker-seen": Mutant(
        what="a message overtakes the marker, with cut validation enabled", patch=at_snapshots.late_marker, blind=False
    ),
    "always-idle": Mutant(
        what="a channel with unacknowledged messages counts as idle", patch=at_markers.always_idle, markers="in-use"
    ),
    "deferred-never-sent": Mutant(
        what="a message is sent without the deferred marker", patch=at_markers.never_ahead, markers="in-use"
    ),
    "idle-is-empty": Mutant(
        what="messages recorded on an idle channel are dropped",
        patch=at_markers.idle_is_empty,
        markers="in-use",
        faults=(),
        world={**_BUSY, "tick_ns": 200 * MS},
    ),
    "idle-too-early": Mutant(
        what="channels are declared idle before all members have taken their cut",
        patch=at_markers.word_early,
        markers="in-use",
    ),
    "deferred-overwritten": Mutant(
        what="a new epoch drops the deferred markers of an open one",
        patch=at_markers.overlap_forgets,
        markers="in-use",
        faults=(),
        world={**_OVERLAPPING, "tick_ns": 200 * MS},
    ),
    "deferred-unlogged": Mutant(
        what="a turn is logged before the marker ahead of its message",
        patch=at_markers.unlogged,
        markers="in-use",
        **_TURNS,
    ),
    "no-fifo": Mutant(
        what="a frame after a sequence gap is accepted as the next one",
        patch=at_snapshots.no_fifo,
        faults=("lose", "reorder"),
        world={**_BUSY, "broker": True},
    ),
    "repeats": Mutant(what="a duplicate frame is delivered again", patch=at_snapshots.repeats),
    "early-ack": Mutant(
        what="out-of-order frames are acknowledged before they are delivered",
        patch=at_snapshots.early_ack,
        faults=("lose", "reorder"),
        world={
            **_SMALL,
            "workload": "bank",
            "tick_ns": 100 * MS,
            "broker": True,
            "reorder_bytes": 500,
            "interval_ns": SECOND,
        },
    ),
    "no-resend": Mutant(
        what="lost frames are not resent",
        patch=at_snapshots.no_resend,
        faults=("lose",),
        world={**_SMALL, "broker": True},
    ),
    "old-session": Mutant(what="frames from a peer's previous session are accepted", patch=at_snapshots.old_session),
    "early-report": Mutant(
        what="a snapshot is reported before the last marker arrives",
        patch=at_snapshots.early_report,
        faults=(),
        world=_BUSY,
    ),
    "stale-marker": Mutant(
        what="the marker of an ended epoch counts for an open one",
        patch=at_snapshots.stale_marker,
        faults=("abort", "slow"),
        world=_BUSY,
    ),
    "newest-only": Mutant(
        what="when epochs overlap, only the newest records messages correctly",
        patch=at_snapshots.newest_only,
        faults=(),
        world=_OVERLAPPING,
    ),
    "wrong-message": Mutant(
        what="the last message of a batch is recorded as the one before", patch=at_snapshots.first_marker_recorded
    ),
    "live-state": Mutant(
        what="the epoch holds the state when it was encoded, not at the cut",
        patch=at_snapshots.live_state,
        faults=(),
        world={**_BUSY, "slice_steps": 1, "turn_ns": MS},
    ),
    "mailbox-forgotten": Mutant(what="mailboxes are not part of the cut", patch=at_snapshots.mailbox_forgotten),
    "unrouted-forgotten": Mutant(
        what="messages without a host are not part of the cut", patch=at_snapshots.unrouted_forgotten
    ),
    "channel-dropped": Mutant(what="recorded channel states are not written", patch=at_snapshots.channel_dropped),
    "snapshot-before-packs": Mutant(
        what="a snapshot is reported before its packs are durable", patch=at_drivers.snapshot_before_packs
    ),
    "no-file-sync": Mutant(
        what="a put is answered before its bytes are synced", patch=at_store.sync_of_files(lambda *_: None)
    ),
    "no-folder-sync": Mutant(what="a put is answered before its name is synced", patch=at_store.no_folder_sync),
    "sync-again": Mutant(
        what="a failed fsync is retried and the retry is trusted", patch=at_store.sync_of_files(at_store.sync_twice)
    ),
    "folder-believed": Mutant(
        what="a directory's fsync is trusted although an earlier one failed", patch=at_store.folder_believed
    ),
    "digest-unchecked": Mutant(
        what="object digests are not verified",
        patch=at_store.digest_unchecked,
        faults=("store-rot", "store-rot-manifest"),
        world={**_PAIR, "workload": "ring"},
    ),
    "chunk-unchecked": Mutant(
        what="chunk digests are not verified",
        patch=at_store.chunk_unchecked,
        faults=("store-rot",),
        world=_SMALL,
    ),
    "packs-unread": Mutant(
        what="verification does not look into packs", patch=at_store.packs_unread, faults=("store-rot",), world=_SMALL
    ),
    "listing-believed": Mutant(
        what="an epoch that is missing from a stale listing is reported as lost",
        patch=at_store.listing_believed,
        faults=("store-stale-list",),
        world=_SMALL,
    ),
    "damage-stays": Mutant(
        what="a put never replaces a corrupt object",
        patch=at_store.damage_stays,
        faults=("store-rot-manifest",),
        world=_SMALL,
    ),
    "packs-unscrubbed": Mutant(
        what="the scrub reads no packs",
        patch=at_store.scrub_skips("_check_packs"),
        faults=(),
        world={**_SMALL, **_SLOW, "nodes": 2, "coordinators": 1},
    ),
    "layers-unscrubbed": Mutant(
        what="the scrub reads no local snapshots",
        patch=at_store.scrub_skips("_check_layers"),
        faults=(),
        world={**_PAIR, **_SLOW, "workload": "bank"},
    ),
    "sleepers-not-copied": Mutant(
        what="a full epoch refers to the old packs of sleeping agents",
        patch=at_rewrites.sleepers_not_copied,
        blind=False,
        workload="rewrites",
    ),
    "woken-not-rebound": Mutant(
        what="an agent that wakes during a full epoch keeps its old packs",
        patch=at_rewrites.woken_not_rebound,
        blind=False,
        workload="rewrites",
    ),
    "old-files-kept": Mutant(
        what="the old sleeper files stay in use after a full epoch",
        patch=at_rewrites.old_files_kept,
        blind=False,
        workload="rewrites",
    ),
    "layout-forgotten": Mutant(
        what="a restart uploads unchanged keyed state",
        patch=at_rewrites.layout_forgotten,
        blind=False,
        workload="rewrites",
    ),
    "damage-report-ignored": Mutant(
        what="a graceful stop discards state that the store has lost",
        patch=at_rewrites.damage_report_ignored,
        blind=False,
        workload="rewrites",
    ),
    "scrub-needs-commits": Mutant(
        what="the scrub runs only after commits, so never in an idle cluster",
        patch=at_store.scrub_needs_commits,
        adaptive=True,
    ),
    "damaged-pack-kept": Mutant(
        what="a pack that was found corrupt is referenced again",
        patch=at_store.damaged_pack_kept,
        faults=(),
        world={**_SMALL, **_SLOW, "nodes": 2, "coordinators": 1},
    ),
    "mac-unchecked": Mutant(
        what="frame MACs are not verified", patch=at_store.mac_unchecked, faults=("forge",), world=_BUSY
    ),
    "any-key-opens": Mutant(
        what="a sealed frame is opened with the key of any peer", patch=at_edges.any_key_opens, **_SEALED
    ),
    "not-encrypted": Mutant(
        what="sealed frames are authenticated but not encrypted", patch=at_edges.not_encrypted, **_SEALED
    ),
    "close-unconfirmed": Mutant(
        what="MQTT closes before the broker has the last frames", patch=at_edges.close_unconfirmed, **_MQTT
    ),
    "subscribed-once": Mutant(
        what="MQTT does not subscribe when it connects again", patch=at_edges.subscribed_once, **_MQTT
    ),
    "silent-socket-kept": Mutant(
        what="a half-open WebSocket is never replaced", patch=at_edges.silent_socket_kept, **_WEBSOCKET
    ),
    "later-segments-unmissed": Mutant(
        what="a log reader misses segments created after it listed the directory",
        patch=at_edges.later_segments_unmissed,
        **_READER,
    ),
    "batches-uncut": Mutant(
        what="a log reader returns records twice after compaction merges two segments",
        patch=at_edges.batches_uncut,
        **_READER,
    ),
    "names-tell-changes": Mutant(
        what="a log reader reports corruption if compaction changes files but not their names",
        patch=at_edges.names_tell_changes,
        **_READER,
    ),
    "aborted-forgets": Mutant(
        what="changes before an aborted epoch count as stored",
        patch=at_store.aborted_forgets,
        faults=("abort",),
        world={**_SMALL, "workload": "growth", "nodes": 2, "tick_ns": 200 * MS},
    ),
    "aborted-named": Mutant(
        what="an epoch references chunks of an aborted one",
        patch=at_store.aborted_named,
        faults=("abort",),
        world={**_SMALL, "workload": "growth", "nodes": 2, "tick_ns": 200 * MS, "collects": True},
    ),
    "repeated-wrongly": Mutant(
        what="a snapshot is reported again although messages are in flight",
        patch=at_layers.repeated_despite_messages,
        faults=(),
        world=_SELDOM,
    ),
    "repeated-wrongly-seen": Mutant(
        what="a snapshot is reused despite in-flight messages, with cut validation enabled",
        patch=at_layers.repeated_despite_messages,
        blind=False,
        faults=(),
        world=_SELDOM,
    ),
    "never-repeated": Mutant(
        what="an idle participant writes a snapshot in each epoch", patch=at_layers.never_repeated
    ),
    "timers-do-not-age": Mutant(
        what="timers in a reused snapshot are measured from the new cut", patch=at_layers.timers_do_not_age
    ),
    "patch-empty": Mutant(what="a patch copies the old record", patch=at_layers.patch_empty, workload="growth"),
    "table-not-stored": Mutant(what="a manifest is stored without its member table", patch=at_layers.table_not_stored),
    "head-believed": Mutant(
        what="the leader trusts a session's first report without reading its snapshot",
        patch=at_layers.head_believed,
        world={"bucket": True},
    ),
    "head-forgotten": Mutant(
        what="the leader rereads unchanged snapshots in every epoch",
        patch=at_layers.head_forgotten,
        world={"bucket": True},
    ),
    "busy-overlooked": Mutant(
        what="a cut looks only at agents that have begun a turn", patch=at_layers.busy_overlooked
    ),
    "any-report": Mutant(what="a report of an older epoch counts for the open one", patch=at_snapshots.any_report),
    "epoch-reused": Mutant(what="an aborted epoch's number is used again", patch=at_snapshots.epoch_reused),
    "manifest-before-seal": Mutant(
        what="the manifest is written before the seal is in the log", patch=at_snapshots.manifest_before_seal
    ),
    "commit-before-manifest": Mutant(
        what="an epoch commits while its manifest is still being written", patch=at_snapshots.commit_before_manifest
    ),
    "told-at-seal": Mutant(what="the commit is announced at the seal", patch=at_snapshots.told_at_seal),
    "sealed-aborted": Mutant(
        what="a sealed epoch can be aborted", patch=at_snapshots.sealed_aborted, faults=("abort",), world=_SMALL
    ),
    "forsaken-unasked": Mutant(
        what="a sealed epoch is abandoned although its manifest may still be written",
        patch=at_store.abandoned_too_early,
    ),
    "sealed-for-ever": Mutant(
        what="a sealed epoch whose snapshots are lost is never abandoned", patch=at_store.sealed_for_ever
    ),
    "any-term": Mutant(what="the ledger accepts commands from a deposed leader", patch=at_snapshots.any_term),
    "obeys-any-term": Mutant(
        what="participants obey a deposed leader",
        patch=at_snapshots.obeys_any_term,
        faults=("split-leader",),
        world={**_SMALL, "coordinators": 3, "faults_ns": 8 * SECOND},
    ),
    "join-open": Mutant(what="the topology changes while an epoch is open", patch=at_snapshots.join_open),
    "maker-matters": Mutant(
        what="a manifest's bytes depend on the leader's term",
        patch=at_snapshots.maker_matters,
        faults=("crash-leader", "depose"),
        world={**_SMALL, "coordinators": 3, "store_ns": 100 * MS},
    ),
    "no-retry": Mutant(
        what="a lost proposal is not retried",
        patch=at_snapshots.no_retry,
        faults=("log-lose", "log-refuse"),
        world=_SMALL,
    ),
    "not-handed-over": Mutant(
        what="in-flight messages are not restored",
        patch=at_recovery.not_handed_over,
        blind=False,
        recovery=True,
        faults=("crash",),
        world=_BUSY,
    ),
    "handed-over-twice": Mutant(
        what="in-flight messages are restored twice",
        patch=at_recovery.handed_over_twice,
        blind=False,
        recovery=True,
        faults=("crash",),
        world=_BUSY,
    ),
    "timers-lost": Mutant(what="timers are not restored", patch=at_recovery.timers_lost, blind=False, recovery=True),
    "state-kept": Mutant(
        what="an agent keeps its current state in a rollback", patch=at_recovery.state_kept, blind=False, recovery=True
    ),
    "not-acknowledged-again": Mutant(
        what="a repeated restore command is not acknowledged",
        patch=at_recovery.not_acknowledged_again,
        blind=False,
        recovery=True,
        faults=("crash", Fault(kind="crash-at", for_ns=SECOND, point="restore.sent", nth=2)),
        world={**_SMALL, **_SLOW, "nodes": 2, "coordinators": 3, "by_hand": False},
    ),
    "begun-early": Mutant(
        what="an incarnation starts before all members are restored",
        patch=at_recovery.begun_early,
        blind=False,
        recovery=True,
    ),
    "not-fenced": Mutant(
        what="restore commands are sent before the store is fenced",
        patch=at_recovery.not_fenced,
        blind=False,
        recovery=True,
    ),
    "old-incarnation": Mutant(
        what="frames from an older incarnation are accepted",
        patch=at_recovery.old_incarnation_taken,
        blind=False,
        recovery=True,
        # The first frames of each stream arrive again after a rollback.
        faults=(Fault(kind="zombies", for_ns=4 * SECOND, rate=1000), *_repeated("restore", (2000, 3000))),
        world={**_BANK_PAIR, "broker": True},
    ),
    "streams-kept": Mutant(
        what="channel state survives a rollback",
        patch=at_recovery.left_as_it_was,
        blind=False,
        recovery=True,
        faults=("crash",),
        world={**_SMALL, **_SLOW, "nodes": 2, "coordinators": 1},
    ),
    "back-to-the-base": Mutant(
        what="a rollback uses the incarnation's starting epoch instead of its newest",
        patch=at_recovery.sealed_passed_over,
        blind=False,
        recovery=True,
    ),
    "incarnation-in-memory": Mutant(
        what="a participant does not persist its new incarnation",
        patch=at_recovery.incarnation_in_memory,
        blind=False,
        recovery=True,
    ),
    "any-session": Mutant(
        what="a participant executes commands addressed to other sessions",
        patch=at_recovery.any_session,
        blind=False,
        recovery=True,
    ),
    "newer-dropped": Mutant(
        what="frames from a newer incarnation are dropped",
        patch=at_recovery.newer_dropped,
        blind=False,
        recovery=True,
    ),
    "restored-again": Mutant(
        what="a repeated restore command is executed again",
        patch=at_recovery.restored_again,
        blind=False,
        recovery=True,
        faults=("crash", "cut-control", "crash-leader"),
        world={**_SMALL, "store_ns": 100 * MS},
    ),
    "timers-twice": Mutant(
        what="timers are restored twice", patch=at_recovery.timers_twice, blind=False, recovery=True
    ),
    "timers-by-wall-clock": Mutant(
        what="after a rollback, timer ages are computed from two leaders' wall clocks",
        patch=at_recovery.timers_by_wall_clock,
        blind=False,
        recovery=True,
        faults=("clock", "crash"),
        world={**_SMALL, "coordinators": 1},
    ),
    "no-way-further-back": Mutant(
        what="an epoch that cannot be restored is tried for ever",
        patch=at_recovery.no_way_further_back,
        blind=False,
        recovery=True,
        faults=("epoch-spoilt",),
        world={
            **_SMALL,
            **_SLOW,
            "interval_ns": SECOND,
            "faults_ns": 6 * SECOND,
            "nodes": 2,
            "coordinators": 1,
            "refuse": False,
            "by_hand": False,
        },
    ),
    "input-of-two-hosts": Mutant(
        what="input that an agent received through another host is delivered again",
        patch=at_placement.input_of_two_hosts,
        **_OUTSIDE,
        elsewhere=True,
    ),
    "input-had-forgotten": Mutant(
        what="a cut does not record which inputs its agents have received",
        patch=at_placement.input_had_forgotten,
        **_OUTSIDE,
        elsewhere=True,
    ),
    "input-stays-away": Mutant(
        what="a host that returns after a takeover does not replay its acknowledged input",
        patch=at_placement.input_stays_away,
        **_OUTSIDE,
        elsewhere=True,
    ),
    "renamed-anew": Mutant(
        what="a renamed agent that restarts derives step ids from its new name",
        patch=at_placement.rename_loses_identity,
        **_OUTSIDE,
        elsewhere=True,
    ),
    "input-misnamed": Mutant(
        what="replayed input goes to the agent that now has its target's old name",
        patch=at_placement.input_misnamed,
        **_OUTSIDE,
        elsewhere=True,
    ),
    "two-hosts": Mutant(
        what="an agent that moves also stays on its old host",
        patch=at_placement.two_hosts,
        **_ELSEWHERE,
    ),
    "left-on-the-way": Mutant(
        what="messages in flight to a moved agent are not delivered",
        patch=at_placement.left_on_the_way,
        **_ELSEWHERE,
        faults=("move",),
        world={**_BUSY, "takeover_ns": SECOND},
    ),
    "names-on-the-way": Mutant(
        what="in-flight messages keep the old names of renamed agents",
        patch=at_placement.names_on_the_way,
        **_ELSEWHERE,
        faults=("swap",),
        world=_BUSY,
    ),
    "names-of-one-rollback": Mutant(
        what="only the latest rollback's renames apply, even to an older epoch",
        patch=at_placement.names_of_one_rollback,
        **_ELSEWHERE,
    ),
    "map-unchecked": Mutant(
        what="a rename map is not validated",
        patch=at_placement.map_unchecked,
        **_ELSEWHERE,
    ),
    "given-is-lost": Mutant(
        what="a restarted host loses the agents that it had adopted",
        patch=at_placement.given_is_lost,
        **_ELSEWHERE,
    ),
    "given-up-unasked": Mutant(
        what="a restore abandons unhosted agents without the operator's consent",
        patch=at_placement.given_up_unasked,
        **_ELSEWHERE,
    ),
    "begun-as-before": Mutant(
        what="an abandoned agent restarts with its old identity",
        patch=at_placement.begun_as_before,
        **_ELSEWHERE,
        faults=("give-up",),
        world={**_SMALL, "workload": "pipeline", "takeover_ns": 0, "spares": 0, "lease_ns": 1500 * MS},
    ),
    "behind-its-sender": Mutant(
        what="unrouted messages go to the lost host's successor instead of moving with their sender",
        patch=at_placement.behind_its_sender,
        **_ELSEWHERE,
        faults=("leave", "move", "swap"),
        world={
            **_BUSY,
            "workload": "pipeline",
            "interval_ns": 100 * MS,
            "takeover_ns": PATIENT_NS,
            "spares": 0,
            "burst": 1,
        },
    ),
    "policy-ignored": Mutant(
        what="a rollback falls back to an older epoch although the policy forbids it",
        patch=at_placement.policy_ignored,
        **_ELSEWHERE,
    ),
    "restore-behind-seal": Mutant(
        what="a restore is rejected if an epoch is sealed concurrently",
        patch=at_refusals.behind_seal,
        recovery=True,
        asks=True,
    ),
    "restore-behind-join": Mutant(
        what="a restore is rejected if the membership changes concurrently",
        patch=at_refusals.behind_join,
        recovery=True,
        asks=True,
    ),
    "trigger-impatient": Mutant(
        what="an epoch trigger is rejected instead of waiting for a join or rollback",
        patch=at_refusals.trigger_impatient,
        recovery=True,
        asks=True,
    ),
    "owner-unchecked": Mutant(
        what="a log writer does not check that it still owns the log",
        patch=at_external.owner_unchecked,
        **_OUTSIDE,
        faults=tuple(
            Fault(kind="twin", at_ns=at * SECOND, for_ns=3 * SECOND, who=who) for at, who in ((2, "p1"), (5, "p2"))
        ),
        world={
            **_SMALL,
            **_SLOW,
            "nodes": 2,
            "coordinators": 1,
            "interval_ns": SECOND,
            "tick_ns": 300 * MS,
            "faults_ns": 9 * SECOND,
            "lease_ns": 1500 * MS,
            "by_hand": False,
        },
    ),
    "claim-after-call": Mutant(
        what="a step is claimed only after it has run",
        patch=at_external.claim_after_call,
        **_OUTSIDE,
    ),
    "token-of-chance": Mutant(
        what="a step gets a new id on each attempt",
        patch=at_external.token_of_chance,
        **_OUTSIDE,
    ),
    "input-by-its-place": Mutant(
        what="an input's message id is derived from its log position",
        patch=at_external.input_by_its_place,
        **_OUTSIDE,
    ),
    "identity-is-the-name": Mutant(
        what="clusters with the same name get the same identity",
        patch=at_external.identity_is_the_name,
        **_OUTSIDE,
    ),
    "ledger-rolls-back": Mutant(
        what="a rollback also reverts the effect ledger",
        patch=at_external.ledger_rolls_back,
        **_OUTSIDE,
    ),
    "undone-at-own-place": Mutant(
        what="steps of undone turns are matched only by position",
        patch=at_external.undone_at_own_place,
        **_OUTSIDE,
    ),
    "undone-of-any-arguments": Mutant(
        what="a step reuses an undone step's result regardless of its arguments",
        patch=at_external.undone_of_any_arguments,
        **_OUTSIDE,
    ),
    "log-without-sync": Mutant(
        what="a log's records are acknowledged without a sync",
        patch=at_external.log_without_sync,
        **_OUTSIDE,
    ),
    "acknowledged-at-once": Mutant(
        what="a log's records are acknowledged before they are written",
        patch=at_external.acknowledged_at_once,
        **_OUTSIDE,
    ),
    "step-begun-unsynced": Mutant(
        what="a step begins before its claim is synced",
        patch=at_turns.step_begun_unsynced,
        turns=True,
        faults=tuple(Fault(kind="crash-at", for_ns=100 * MS, point="effect.called", nth=n) for n in (1, 3, 5, 7)),
        **_OUTSIDE,
    ),
    "input-acknowledged-on-entering": Mutant(
        what="an input that is delivered before its sync is acknowledged immediately",
        patch=at_turns.input_acknowledged_on_entering,
        turns=True,
        faults=("crash", "crash-together"),
        **_OUTSIDE,
    ),
    "released-at-emit": Mutant(
        what="an output is released when its turn commits, before any epoch",
        patch=at_external.released_at_emit,
        **_OUTSIDE,
    ),
    "released-by-the-newest": Mutant(
        what="an epoch's commit releases outputs emitted after its cut",
        patch=at_external.released_by_the_newest,
        **_OUTSIDE,
    ),
    "outputs-forgotten": Mutant(
        what="a restore drops the epoch's pending outputs",
        patch=at_external.outputs_forgotten,
        **_OUTSIDE,
    ),
    "refused-batch-set-aside": Mutant(
        what="all outputs of a refused batch are set aside",
        patch=at_refused_outputs.batch_set_aside,
        blind=False,
        workload="refused-outputs",
    ),
    "refused-batch-not-halved": Mutant(
        what="a refused batch is sent again as it is",
        patch=at_refused_outputs.batch_not_halved,
        blind=False,
        workload="refused-outputs",
    ),
    "receipts-dropped": Mutant(
        what="a batch that has failed in its middle is sent again from its start",
        patch=at_refused_outputs.receipts_dropped,
        blind=False,
        workload="refused-outputs",
    ),
    "sinks-unfenced": Mutant(
        what="restore commands are sent before the sinks are fenced",
        patch=at_external.sinks_unfenced,
        **_OUTSIDE,
    ),
    "input-not-replayed": Mutant(
        what="acknowledged input is not replayed after a rollback",
        patch=at_external.input_not_replayed,
        **_OUTSIDE,
    ),
    "word-overrides": Mutant(
        what="an operator's decision overrides a step that has already finished",
        patch=at_external.word_overrides,
        **_OUTSIDE,
    ),
    "fork-charges": Mutant(
        what="a dry-run fork executes its steps",
        patch=at_external.fork_charges,
        **_OUTSIDE,
    ),
    "fork-delivers": Mutant(
        what="a dry-run fork writes to the real sinks",
        patch=at_external.fork_delivers,
        **_OUTSIDE,
    ),
    "acknowledged-unlogged": Mutant(
        what="a received message is acknowledged before it is logged",
        patch=at_turns.acknowledged_unlogged,
        **_TURNS,
    ),
    "sent-unlogged": Mutant(
        what="messages are sent before their turn is logged",
        patch=at_turns.sent_unlogged,
        **_TURNS,
        faults=_repeated("local-fails", (1500, 2500, 3500), who="p1"),
        world=_BANK_PAIR,
    ),
    "released-unlogged": Mutant(
        what="outputs are released before their turn is logged",
        patch=at_turns.released_unlogged,
        **_TURNS,
        workload="orders",
    ),
    "reported-unlogged": Mutant(
        what="a snapshot is reported before the log that it covers is durable",
        patch=at_turns.reported_unlogged,
        **_TURNS,
    ),
    "beginning-unlogged": Mutant(
        what="the base precedes the log's first record, so a lost log looks like an empty one",
        patch=at_turns.beginning_unlogged,
        **_TURNS,
    ),
    "holes-passed-over": Mutant(
        what="recovery skips corrupt log records and replays later ones",
        patch=at_turns.holes_passed_over,
        **_TURNS,
    ),
    "logged-timers-by-wall-clock": Mutant(
        what="after a restart, the ages of logged timers are computed from the wall clock",
        patch=at_turns.logged_timers_by_wall_clock,
        blind=False,
        **_TURNS,
    ),
    "rebased-beside": Mutant(
        what="the ends of a resumed stream compute digests from different numbers",
        patch=at_turns.rebased_beside,
        blind=False,
        **_TURNS,
    ),
    "unknown-not-rebased": Mutant(
        what="a process whose log lacks a peer restarts that stream's digest from zero",
        patch=at_turns.unknown_not_rebased,
        blind=False,
        **_TURNS,
        # A process crashes just after a rollback, before its new log mentions the peer.
        faults=(
            *_repeated("restore", (1500, 3000)),
            *_repeated("crash-at", (1500, 3000), point="log.after_sync", nth=5),
        ),
        world=_BANK_PAIR,
    ),
    "truncated-at-report": Mutant(
        what="a log is truncated when the snapshot is reported, before the epoch commits",
        patch=at_turns.truncated_at_report,
        **_TURNS,
        # p1 crashes after it has reported an epoch that p2 cannot store.
        faults=(
            Fault(kind="store-down", at_ns=1500 * MS, for_ns=2500 * MS, who="p2"),
            *_repeated("crash", (2700, 3500), who="p1"),
        ),
        world=_BANK_PAIR,
    ),
    "believed-unsynced": Mutant(
        what="recovery trusts log records that are only in the page cache",
        patch=at_turns.believed_unsynced,
        **_TURNS,
    ),
    "failed-sync-forgotten": Mutant(
        what="a failed log write or sync counts as successful",
        patch=at_turns.failed_sync_forgotten,
        **_TURNS,
        # Each crash follows a failed write, before an epoch covers the lost turns.
        faults=(*_repeated("local-fails", (1500, 3000), who="p1"), *_repeated("crash", (1800, 3300), who="p1")),
        world=_BANK_PAIR,
    ),
    "not-claimed": Mutant(
        what="a zombie process can still write to a recovered log",
        patch=at_turns.not_claimed,
        **_TURNS,
    ),
    "twins-input-unread": Mutant(
        what="recovery ignores input that a zombie process accepted before it was fenced",
        patch=at_turns.twins_input_unread,
        **_TURNS,
        workload="orders",
        # The zombie process must wake between two reads of its starting successor.
        faults=tuple(
            Fault(kind="twin", at_ns=(4 + n) * SECOND // 2, for_ns=(60 + 8 * n) * MS, who=f"p{1 + n % 2}")
            for n in range(12)
        ),
        world={
            **_SMALL,
            **_SLOW,
            "nodes": 2,
            "coordinators": 1,
            "store_ns": 20 * MS,
            "tick_ns": 300 * MS,
            "faults_ns": 8 * SECOND,
        },
    ),
    "own-agents-only": Mutant(
        what="a participant whose agents differ from the declared ones discards its log",
        patch=at_turns.own_agents_only,
        **_TURNS,
        elsewhere=True,
    ),
    "hasty-rollback": Mutant(
        what="the cluster rolls back although the lost participant may still have its log",
        patch=at_turns.hasty_rollback,
        **_TURNS,
        # p3 joins after the first epoch, and is lost before the second.
        faults=(
            Fault(kind="crash", at_ns=350 * MS, for_ns=5 * SECOND, who="p3"),
            Fault(kind="crash", at_ns=7 * SECOND, for_ns=3 * SECOND, who="p3"),
        ),
        world={
            **_SMALL,
            **_SLOW,
            "workload": "bank",
            "coordinators": 1,
            "interval_ns": 4 * SECOND,
            "faults_ns": 11 * SECOND,
            "lease_ns": 1500 * MS,
            "takeover_ns": 0,
        },
    ),
    "drain-keeps-claiming": Mutant(
        what="handlers start steps during a drain", patch=at_drain.keeps_claiming, blind=False, workload="routine"
    ),
    "drain-never-suspends-wrappers": Mutant(
        what="a long repeatable step is never suspended",
        patch=at_drain.never_suspends_wrappers,
        blind=False,
        workload="routine",
    ),
    "drain-blocks-nested-steps": Mutant(
        what="a step that must finish cannot start nested steps",
        patch=at_drain.blocks_nested_steps,
        blind=False,
        workload="routine",
    ),
    "drain-no-grace": Mutant(
        what="a shutdown does not wait for running steps", patch=at_drain.no_grace, blind=False, workload="routine"
    ),
    "drain-releases-busy-shards": Mutant(
        what="shards move in the middle of a step", patch=at_drain.releases_busy_shards, blind=False, workload="routine"
    ),
    "works-on": Mutant(
        what="agents keep running after their participant has asked to leave", patch=at_handovers.works_on, deploys=True
    ),
    "leaves-in-flight": Mutant(
        what="a participant leaves while messages are in flight to it",
        patch=at_handovers.leaves_in_flight,
        deploys=True,
    ),
    "suspended-unlisted": Mutant(
        what="later manifests omit suspended agents", patch=at_handovers.suspended_unlisted, deploys=True
    ),
    "suspended-forgotten": Mutant(
        what="a rollback forgets suspended agents", patch=at_handovers.suspended_forgotten, deploys=True
    ),
    "held-sent-twice": Mutant(
        what="messages of agents that stay suspended are sent", patch=at_handovers.held_sent_twice, **_SHARDS
    ),
    "arrival-unlogged": Mutant(
        what="the turn log does not record the arrival of agents",
        patch=at_handovers.arrival_unlogged,
        deploys=True,
        turns=True,
        # p2 crashes after it has received the agents of p1.
        faults=(*_repeated("deploy", (1500,), for_ms=3000, who="p1"), *_repeated("crash", (2000, 2600), who="p2")),
        workload="customers",
        world={**_PAIR, "interval_ns": 3 * SECOND},
    ),
    "unheard-report": Mutant(
        what="the uploader reports before the store has answered", patch=at_drivers.unheard_report
    ),
    "effects-reversed": Mutant(
        what="a participant executes state machine effects in reverse order", patch=at_drivers.effects_reversed
    ),
    "orders-reversed": Mutant(
        what="a coordinator executes state machine effects in reverse order", patch=at_drivers.orders_reversed
    ),
    "replaced-kept": Mutant(
        what="the coordinator does not close a session's replaced connection", patch=at_drivers.replaced_kept
    ),
    "store-awaited": Mutant(
        what="the leader waits for ever for a store that hangs",
        patch=at_drivers.store_awaited,
        faults=("store-stuck",),
        world={**_SMALL, "nodes": 2, "coordinators": 1},
    ),
    "timer-kept": Mutant(
        what="the coordinator's timer is not moved to an earlier deadline",
        patch=at_drivers.timer_kept,
    ),
    "timer-unheard": Mutant(
        what="a participant's timer fires without notifying its state machine",
        patch=at_drivers.timer_unheard,
        faults=("lose",),
        world={**_SMALL, **_SLOW, "nodes": 2, "coordinators": 1, "broker": True},
    ),
    "failure-unheard": Mutant(
        what="an upload that failed counts as done",
        patch=at_drivers.failure_unheard,
        faults=("store-fail",),
        world=_SMALL,
    ),
    "lost-unsaid": Mutant(
        what="lost connections are not reported to the leader's state machine",
        patch=at_drivers.lost_unsaid,
        faults=("cut-control",),
        world={**_SMALL, **_SLOW, "nodes": 2, "coordinators": 1},
    ),
    "busy-unheard": Mutant(what="the leader ignores watchdogs", patch=at_busy.unheard, blocked=True),
    "busy-needs-connection": Mutant(
        what="a watchdog counts only while its participant is connected", patch=at_busy.needs_connection, blocked=True
    ),
    "busy-newcomer-hurried": Mutant(
        what="a blocked participant that is joining gets no extra time to accept the topology",
        patch=at_busy.newcomer_hurried,
        blocked=True,
    ),
    "busy-for-ever": Mutant(
        what="one watchdog heartbeat extends the lease indefinitely", patch=at_busy.for_ever, blocked=True
    ),
    "change-unheard": Mutant(
        what="the leader ignores reports of changes",
        patch=at_policies.change_unheard,
        adaptive=True,
    ),
    "reports-wait-for-ever": Mutant(
        what="reports wait for the seal without a time limit", patch=at_reports.wait_for_ever
    ),
    "abort-overtakes-reports": Mutant(
        what="an abort overtakes the reports that wait",
        patch=at_reports.lost_in_abort,
        faults=("abort", "slow", "store-slow"),
        world=_SMALL,
    ),
    "seal-drops-reports": Mutant(
        what="the ledger does not keep the reports of a seal", patch=at_reports.dropped_by_seal
    ),
    "never-idle": Mutant(
        what="a participant does not reset its activity counters at a cut",
        patch=at_policies.never_idle,
        adaptive=True,
    ),
    "impatient": Mutant(
        what="the default policy gives up after three attempts", patch=at_letters.impatient, **_FAILING
    ),
    "pauses-stay-short": Mutant(what="the retry backoff does not grow", patch=at_letters.pauses_stay_short, **_FAILING),
    "retry-overtaken": Mutant(
        what="a failed message is overtaken by later ones of its sender", patch=at_letters.retry_overtaken, **_FAILING
    ),
    "letter-not-kept": Mutant(
        what="a dead letter is reported and not kept", patch=at_letters.letter_not_kept, **_FAILING
    ),
    "letters-stale": Mutant(
        what="an epoch stores the previous epoch's dead letters", patch=at_letters.letters_stale, **_FAILING
    ),
    "letters-not-restored": Mutant(
        what="a rollback does not restore dead letters", patch=at_letters.letters_not_restored, **_FAILING
    ),
    "retried-letter-stays": Mutant(
        what="a dead letter remains after it is retried or dropped", patch=at_letters.retried_letter_stays, **_FAILING
    ),
    "decision-durable-at-once": Mutant(
        what="a retry or drop is reported as durable before an epoch has saved it",
        patch=at_letters.decision_durable_at_once,
        **_FAILING,
    ),
    "decision-unlogged": Mutant(
        what="dropping a dead letter or resuming an agent is not logged",
        patch=at_letters.decision_unlogged,
        **_FAILING,
        turns=True,
    ),
    "failed-step-stays": Mutant(
        what="a retry gets the recorded failure of its step", patch=at_letters.failed_step_stays, **_FAILING
    ),
    "finished-steps-anew": Mutant(
        what="a retry repeats finished steps", patch=at_letters.finished_steps_repeated, **_FAILING
    ),
    "newest-marked-only": Mutant(
        what="the collector marks only the newest epoch",
        patch=at_retention.newest_marked_only,
        blind=False,
        collects=True,
    ),
    **{name: Mutant(what=what, patch=patch, **_OFFLINE) for name, (what, patch) in at_offline.BUGS.items()},
    **{
        name: Mutant(what=what, patch=patch, blind=False, recovery=True, workload=workload, world={"history": True})
        for name, (what, patch, workload) in at_history.BUGS.items()
    },
    "calls-elsewhere-uncounted": Mutant(
        what="a step's execution count is reported as exact after its agent changed effect ledgers",
        patch=at_history.calls_elsewhere_ignored,
        world={"history": True, "own_ledgers": True},
        **_CUT_OFF,
    ),
    **{
        name: Mutant(what=what, patch=patch, blind=False, workload="left-out")
        for name, (what, patch) in at_left_out.BUGS.items()
    },
    **{
        name: Mutant(what=what, patch=patch, blind=False, workload="tasks")
        for name, (what, patch) in at_tasks.BUGS.items()
    },
    **{
        name: Mutant(what=what, patch=patch, blind=False, workload="batches")
        for name, (what, patch) in at_batches.BUGS.items()
    },
    **{
        name: Mutant(what=what, patch=patch, blind=False, workload="streams")
        for name, (what, patch) in at_streams.BUGS.items()
    },
    **{
        # `world` gives them orders with the odd seeds too.
        name: Mutant(what=what, patch=patch, blind=False, workload="edits", world={"workload": "edits"})
        for name, (what, patch) in at_edits.BUGS.items()
    },
    **{
        name: Mutant(what=what, patch=patch, blind=False, workload="payrolls")
        for name, (what, patch) in (at_replay_rule.BUGS | at_replay_rule.CHECK_BUGS).items()
    },
    **{
        name: Mutant(what=what, patch=patch, blind=False, workload="sagas")
        for name, (what, patch) in at_sagas.BUGS.items()
    },
    **{
        name: Mutant(what=what, patch=patch, blind=False, workload="totals")
        for name, (what, patch) in at_totals.BUGS.items()
    },
    **{
        name: Mutant(what=what, patch=patch, blind=False, workload="books")
        for name, (what, patch) in at_half_done.BUGS.items()
    },
    **{
        name: Mutant(what=what, patch=patch, blind=False, workload="shown")
        for name, (what, patch) in at_shown.BUGS.items()
    },
    **{
        name: Mutant(what=what, patch=patch, blind=False, workload="waits")
        for name, (what, patch) in at_waits.BUGS.items()
    },
    **{
        name: Mutant(what=what, patch=patch, blind=False, workload=workload, world={"exact": exact, "exits": exits})
        for name, (what, patch, workload, exact, exits) in exact_replay.BUGS.items()
    },
    **{
        name: Mutant(what=what, patch=patch, blind=False, workload="mistakes")
        for name, (what, patch) in at_mistakes.BUGS.items()
    },
    **{
        name: Mutant(what=what, patch=patch, blind=False, workload="undo")
        for name, (what, patch) in at_undo.BUGS.items()
    },
    "history-not-replayed": Mutant(
        what="a restart from the turn log loses the history records in it",
        patch=at_history.log_not_read,
        recovery=True,
        turns=True,
        world={"history": True},
    ),
    "undone-unmarked": Mutant(
        what="the history assigns turns after a cut to that cut's epoch",
        patch=at_history.cut_not_noted,
        recovery=True,
        world={"history": True},
    ),
    "history-holds-epochs": Mutant(
        what="no epoch commits while the store refuses the history",
        patch=at_history.awaited_for_ever,
        faults=(),
        world={"history": True, "history_refused": True, "nodes": 2, "coordinators": 1, "faults_ns": 1_000_000_000},
    ),
    "history-gap-untold": Mutant(
        what="no alert says that epochs commit without their history",
        patch=at_history.gap_untold,
        faults=(),
        world={"history": True, "history_refused": True, "nodes": 2, "coordinators": 1, "faults_ns": 1_000_000_000},
    ),
    "steps-expire-at-once": Mutant(
        what="step records expire although a retained epoch could replay them",
        patch=at_retention.steps_expire_at_once,
        blind=False,
        recovery=True,
        workload="orders",
        collects=True,
    ),
    "call-asked-again": Mutant(
        what="a re-executed turn sends its requests again", patch=at_calls.asked_again, **_CALLS
    ),
    "call-not-restored": Mutant(what="a rollback does not restore open calls", patch=at_calls.not_restored, **_CALLS),
    "call-unlogged": Mutant(
        what="the turn log records a request but not the open call", patch=at_calls.unlogged, **_CALLS, turns=True
    ),
    "answer-in-flight-ignored": Mutant(
        what="an answer that was in flight at the cut does not reach its call",
        patch=at_calls.answer_in_flight_ignored,
        **_CALLS,
        faults=tuple(Fault(kind="crash", at_ns=at * SECOND, for_ns=50 * MS, who="p1") for at in (3, 7)),
        world={
            **_SMALL,
            "coordinators": 1,
            "latency_ns": 80 * MS,
            "tick_ns": 100 * MS,
            "faults_ns": 8 * SECOND,
            "by_hand": False,
        },
    ),
    "call-failure-untold": Mutant(
        what="a caller does not learn of a dead letter", patch=at_calls.failure_untold, **_CALLS
    ),
    "objects-equal": Mutant(
        what="a step reuses another turn's result although they act on different objects",
        patch=one_turn.objects_equal,
        workload="mixed-unchanged",
        faults=_repeated("restore", (2500, 3500, 4500)),
        world={"features": ["objects", "bills", "timers"]},
    ),
    "strands-go-on": Mutant(
        what="a cancellation reaches only the handler's own task",
        patch=one_turn.child_tasks_not_cancelled,
        workload="mixed-unchanged",
        faults=(),
        world={"features": ["background", "queues", "cancels"], "faults_ns": 15 * SECOND},
    ),
    "parked-handler-waits": Mutant(
        what="a turn is parked only when its handler ends by itself",
        patch=one_turn.parked_handler_waits,
        workload="mixed-unchanged",
        faults=_repeated("crash-at", (1500, 2500, 3500), point="effect.called"),
        world={"features": ["background", "queues", "doubts"]},
    ),
    "tidying-unknown": Mutant(
        what="a re-executed cancelled turn forgets that it had started its cleanup",
        patch=one_turn.started_cleanup_forgotten,
        workload="mixed-unchanged",
    ),
    "errors-kept": Mutant(
        what="a failed attempt keeps caught errors on which nothing depends",
        patch=one_turn.errors_kept,
        workload="mixed-unchanged",
        faults=(),
        world={"features": ["outages"]},
    ),
    "migrated-first": Mutant(
        what="logged turns are replayed after the state migration instead of before it",
        patch=at_turns.migrated_first,
        workload="mixed",
        faults=_repeated("crash", (4000,), who="p1"),
        world={"features": [], "turns": True, "change": "version", "change_ns": 4 * SECOND},
    ),
    "unfit-is-damaged": Mutant(
        what="a log that is incompatible with the code is discarded as corrupt",
        patch=at_turns.unfit_is_damaged,
        workload="mixed",
    ),
    "migrations-untried": Mutant(
        what="a host gets shards although its migration raises for all their agents",
        patch=at_placement.migrations_untried,
        workload="mixed",
        faults=_repeated("deploy", (3000,), who="p1"),
        world={"features": ["on-demand"], "change": "broken", "change_ns": 3 * SECOND},
    ),
    "failover-needs-code": Mutant(
        what="a recovery worker rejects agents whose class its host lacks",
        patch=carried.failover_needs_code,
        workload="routine",
        blind=False,
    ),
    "carried-turns-lost": Mutant(
        what="logged turns are not applied to state that is carried as bytes",
        patch=carried.carried_turns_lost,
        workload="routine",
        blind=False,
    ),
    "carried-state-unsaved": Mutant(
        what="an epoch saves a carried agent without its state",
        patch=carried.carried_state_unsaved,
        workload="routine",
        blind=False,
    ),
    "newer-state-refused": Mutant(
        what="an old worker refuses shards because some of their agents have a newer state",
        patch=carried.newer_state_refused,
        workload="routine",
        blind=False,
    ),
    "read-taken-as-input": Mutant(
        what="a host that is being restored treats a read-only call as input",
        patch=at_calls.read_taken_as_input,
        workload="mixed-unchanged",
    ),
    "circle-unseen": Mutant(what="a cycle of calls is not detected", patch=at_calls.circle_unseen, **_CALLS),
    "reply-early": Mutant(what="a reply is sent before its turn is durable", patch=at_calls.reply_early, **_CALLS),
    "keys-stay-behind": Mutant(
        what="agents arrive without their idempotency keys",
        patch=at_keys.keys_stay_behind,
        blind=False,
        workload="keys",
    ),
    "keys-expire-early": Mutant(
        what="idempotency keys expire before their lifetime ends",
        patch=at_keys.keys_expire_early,
        blind=False,
        workload="keys",
    ),
    "merge-loses-run": Mutant(
        what="merging idempotency keys skips a run", patch=at_keys.merge_loses_run, blind=False, workload="keys"
    ),
    "replies-not-restored": Mutant(
        what="a rollback does not restore replies", patch=at_calls.replies_not_restored, **_CALLS
    ),
    "sleeps-unsaved": Mutant(
        what="an agent falls asleep with unsaved changes", patch=at_sleep.sleeps_unsaved, **_SLEEP
    ),
    **{
        name: Mutant(what=what, patch=patch, blind=False, workload="workflows")
        for name, (what, patch) in at_workflows.BUGS.items()
    },
    "put-away-in-tool": Mutant(
        what="a turn is suspended inside a step that must not be interrupted",
        patch=at_waiting.suspended_inside_a_tool,
        **_WAITERS,
    ),
    "answer-overslept": Mutant(
        what="a sleeping turn misses answers given after the restored epoch",
        patch=at_waiting.answer_overslept,
        **_WAITERS,
        faults=_repeated("restore", range(2000, 6000, 700)),
        world={"faults_ns": 6 * SECOND},
    ),
    "answer-stays-closed": Mutant(
        what="a sleeping question's entry is not opened again for its answer",
        patch=at_waiting.answer_stays_closed,
        **_WAITERS,
    ),
    "wait-without-end": Mutant(
        what="a sleeping turn's deadline is not saved", patch=at_waiting.wait_without_end, **_WAITERS
    ),
    "wakes-without-journal": Mutant(
        what="a turn wakes without its recorded steps", patch=at_waiting.wakes_without_journal, **_WAITERS
    ),
    "answer-before-journal": Mutant(
        what="a call's answer is consumed before the sleeping turn's steps are loaded",
        patch=at_waiting.answer_before_journal,
        **_WAITERS,
    ),
    "mailbox-not-joined": Mutant(
        what="a cut does not count the stored messages of an agent that wakes",
        patch=at_waiting.mailbox_not_joined,
        **_WAITERS,
        # With slow reads and frequent cuts, a cut finds an agent that is still loading.
        faults=(),
        world={"interval_ns": 50 * MS, "max_concurrent": 3, "store_ns": 40 * MS, "policy": "periodic"},
    ),
    "old-question-listed": Mutant(
        what="questions are listed from an outdated record of a sleeping agent",
        patch=at_waiting.old_question_listed,
        **_WAITERS,
    ),
    "unbounded-steps": Mutant(
        what="a step gets a slot although none is free", patch=at_admission.unbounded_steps, **_BACKLOG
    ),
    "admits-all-turns": Mutant(
        what="turns start although steps like theirs are queueing", patch=at_admission.admits_all_turns, **_BACKLOG
    ),
    "flow-stays-closed": Mutant(
        what="queued turns stay queued when steps have stopped queueing",
        patch=at_admission.flow_stays_closed,
        **_BACKLOG,
    ),
    "backlog-not-saved": Mutant(what="a cut leaves the backlog out", patch=at_admission.backlog_not_saved, **_BACKLOG),
    "backlog-not-resumed": Mutant(
        what="a restored backlog is never admitted", patch=at_admission.backlog_not_resumed, **_BACKLOG
    ),
    "schedule-stays": Mutant(
        what="a restored agent keeps the schedules of older code", patch=at_schedules.schedule_stays, **_ROTA
    ),
    "filed-schedule-stays": Mutant(
        what="sleeping agents indexed on disk are not woken for new schedules",
        patch=at_schedules.filed_schedule_stays,
        **_ROTA,
    ),
    "oversleeps": Mutant(what="no timer wakes an agent", patch=at_sleep.oversleeps, **_SLEEP, world=_SLOW),
    "wakes-without-timers": Mutant(
        what="an agent wakes without its timers", patch=at_sleep.wakes_without_timers, **_SLEEP
    ),
    "asleep-with-mail": Mutant(
        what="a restore leaves agents asleep that have messages", patch=at_sleep.asleep_with_mail, **_SLEEP
    ),
    "sleeper-stays": Mutant(
        what="epochs keep a sleeping agent that was deleted or whose shard has moved",
        patch=at_sleep.sleeper_stays,
        **_SLEEP,
    ),
    "filed-without-tombstone": Mutant(
        what="a deleted agent's on-disk record gets no tombstone", patch=at_sleep.filed_without_tombstone, **_SLEEP
    ),
    "file-drops-tombstones": Mutant(
        what="an index file of sleeping agents omits its tombstones", patch=at_sleep.file_drops_tombstones, **_SLEEP
    ),
    "filed-oversleeps": Mutant(
        what="only the first timer of an index page wakes its agent", patch=at_sleep.filed_oversleeps, **_SLEEP
    ),
    "files-keep-shards": Mutant(
        what="a host keeps the on-disk records of shards that have moved", patch=at_sleep.files_keep_shards, **_SLEEP
    ),
    "collects-filed": Mutant(
        what="garbage collection deletes the state of sleeping agents indexed on disk",
        patch=at_sleep.collects_filed,
        **_SLEEP,
        collects=True,
    ),
    "forget-unlogged": Mutant(
        what="the turn log does not record an agent's deletion",
        patch=at_sleep.forget_unlogged,
        **_SLEEP,
        turns=True,
    ),
    "forget-drops-mail": Mutant(
        what="messages queued after an agent's last turn are deleted with it",
        patch=at_sleep.forget_drops_mail,
        **_SLEEP,
    ),
    "forget-keeps-own": Mutant(
        what="a deleted agent's messages to itself recreate it", patch=at_sleep.forget_keeps_own, **_SLEEP
    ),
    "begins-with-old-ids": Mutant(
        what="a recreated agent reuses the deleted one's message ids",
        patch=at_sleep.begins_with_old_ids,
        **_SLEEP,
    ),
    "shard-works-on": Mutant(what="agents of released shards keep running", patch=at_shards.works_on, **_SHARDS),
    "shard-not-drained": Mutant(
        what="shards leave while messages still reach them", patch=at_shards.not_drained, **_SHARDS
    ),
    "shard-sent-by-both": Mutant(
        what="both hosts send the waiting messages of a shard",
        patch=at_shards.sent_by_both,
        **_SHARDS,
        # After the rollback, some shards need p2's effect ledger, so messages to them wait while p2 is away.
        # Meanwhile p3 returns, and takes over their senders.
        faults=(
            *_repeated("deploy", (1000,), for_ms=4500, who="p3"),
            *_repeated("restore", (2300,)),
            *_repeated("deploy", (2420,), for_ms=5000, who="p2"),
        ),
        world={**_PAIR, "nodes": 3, "tick_ns": 250 * MS, "interval_ns": SECOND, "faults_ns": 7 * SECOND},
    ),
    "shard-unlogged": Mutant(
        what="the turn log does not record shard changes", patch=at_shards.unlogged, **_SHARDS, turns=True
    ),
    "shard-never-released": Mutant(
        what="a host that joins gets no shards", patch=at_shards.never_released, **_SHARDS, world=_SLOW
    ),
    "uneven-shares": Mutant(what="the last host gets too few shards", patch=at_shards.uneven, **_SHARDS, world=_SLOW),
    "cordon-ignored": Mutant(
        what="a drained host keeps its shards", patch=at_shards.cordon_ignored, blind=False, workload="skew"
    ),
    "admitted-unreached": Mutant(
        what="a host joins that no peer has reached", patch=at_strays.admitted_unreached, blind=False, workload="strays"
    ),
    "other-release-replaced": Mutant(
        what="a running member of another release is declared lost",
        patch=at_strays.other_release_replaced,
        blind=False,
        workload="strays",
    ),
    "cut-off-never-evicted": Mutant(
        what="a host without peers cannot be drained",
        patch=at_strays.cut_off_never_evicted,
        blind=False,
        workload="strays",
    ),
    "wait-runs-without-hosts": Mutant(
        what="the wait for a takeover passes while all hosts are down",
        patch=at_strays.wait_runs_without_hosts,
        blind=False,
        workload="outages",
    ),
    "other-broker-admitted": Mutant(
        what="a host with another broker joins", patch=at_strays.other_broker_admitted, blind=False, workload="misfits"
    ),
    "other-transport-admitted": Mutant(
        what="a host with another transport joins",
        patch=at_strays.other_transport_admitted,
        blind=False,
        workload="misfits",
    ),
    "other-store-admitted": Mutant(
        what="a host with another store joins", patch=at_strays.other_store_admitted, blind=False, workload="misfits"
    ),
    "reservation-ignored": Mutant(
        what="a rebalancing moves nothing", patch=at_shards.reservation_ignored, blind=False, workload="skew"
    ),
    "older-copy-unnoticed": Mutant(
        what="an outdated copy of a participant's disk is accepted as current",
        patch=at_external.older_copy_unnoticed,
        recovery=True,
        workload="orders",
        world={"losses": True},
        faults=tuple(Fault(kind="disk-lost", at_ns=n * SECOND, for_ns=200 * MS, who=f"p{n}", rate=1) for n in (1, 2)),
    ),
    "begins-without-doubt": Mutant(
        what="an agent that is recreated with another effect ledger repeats its steps",
        patch=at_shards.begins_without_doubt,
        **_SHARDS,
        elsewhere=True,
        # The lost host has created agents since the last epoch.
        faults=_repeated("gone", (2800,), for_ms=5000, who="p2"),
        world={
            **_PAIR,
            "interval_ns": 3 * SECOND,
            "takeover_ns": 100 * MS,
            "lease_ns": 1500 * MS,
            "faults_ns": 6 * SECOND,
        },
    ),
    "begins-without-undone": Mutant(
        what="an agent that is recreated after a rollback ignores the steps of its undone turns",
        patch=at_shards.begins_without_undone,
        **_SHARDS,
        # The rollback returns to an epoch from before most agents existed.
        faults=_repeated("restore", (2500, 3800)),
        world={**_PAIR, "interval_ns": 2 * SECOND},
    ),
    "lease-never-ends": Mutant(what="a partitioned host's lease never expires", patch=at_leases.never_ends, **_CUT_OFF),
    "fence-unseen": Mutant(
        what="a lease is renewed although the store is fenced for a later incarnation",
        patch=at_leases.fence_unseen,
        **_CUT_OFF,
    ),
    "always-lenient": Mutant(
        what="steps continue without leader or store although takeover is enabled",
        patch=at_leases.always_lenient,
        **_CUT_OFF,
    ),
    "lease-not-outwaited": Mutant(
        what="a new host does not wait for the old one's lease", patch=at_leases.not_outwaited, **_CUT_OFF
    ),
    "vouched-for-ever": Mutant(
        what="the leader's permission for a host to serve clients never expires",
        patch=at_leases.vouched_for_ever,
        **_STRAIGHT,
    ),
    "old-read-counts": Mutant(
        what="a read of the fence confirms requests that came after it", patch=at_leases.old_read_counts, **_STRAIGHT
    ),
    "repeated-under-new-token": Mutant(
        what="a client generates a new idempotency key for each attempt",
        patch=at_api.new_token,
        faults=(),
        world={**_SMALL, **_API, "nodes": 2},
        **_OUTSIDE,
    ),
    "stream-from-start": Mutant(
        what="a listener that reconnects gets its stream from the start",
        patch=at_api.stream_from_start,
        faults=(),
        world={**_SMALL, **_API, "nodes": 2},
        **_CALLS,
    ),
    "silent-unnamed": Mutant(
        what="a listing treats an unresponsive participant as having no entries",
        patch=at_api.silent_unnamed,
        faults=(Fault(kind="pause", at_ns=SECOND, for_ns=3 * SECOND, who="p2"),),
        world={**_SMALL, **_API, "nodes": 2, "lease_ns": 1500 * MS},
        **_CALLS,
    ),
    "caught-error-forgotten": Mutant(
        what="replay reruns a step whose error was caught instead of raising that error again",
        patch=at_replay.errors_forgotten,
        **_SAME_WAY,
    ),
    "ends-as-they-come": Mutant(
        what="replay delivers recorded outcomes in any order", patch=at_replay.ends_as_they_come, **_SAME_WAY
    ),
    "matched-by-number": Mutant(
        what="replay matches steps only by name and start order", patch=at_replay.matched_by_number, **_SAME_WAY
    ),
    "guessed-place-kept": Mutant(
        what="an abandoned step keeps the recorded position of its fallback",
        patch=at_replay.guessed_place_kept,
        blind=False,
        workload="sooner",
    ),
    "any-pause-ends": Mutant(
        what="a sleep that lost its race ends during replay while another task catches up",
        patch=at_replay.any_pause_ends,
        blind=False,
        workload="sooner",
    ),
    "slow-replay-times-out": Mutant(
        what="a timeout expires in a slow replay, around a step that has finished",
        patch=at_replay.slow_replay_times_out,
        blind=False,
        workload="sooner",
    ),
    "lanes-unnamed": Mutant(what="`ctx.lane` has no effect", patch=at_replay.lanes_unnamed, **_SAME_WAY),
    "code-version-ignored": Mutant(
        what="changed code may skip the steps of a failed attempt", patch=at_replay.code_version_ignored, **_SAME_WAY
    ),
    "left-over-ignored": Mutant(
        what="a new step runs although a recorded one is unmatched", patch=at_replay.left_over_ignored, **_SAME_WAY
    ),
    "question-keeps-token": Mutant(
        what="an open question keeps its id when its text changes", patch=at_replay.question_keeps_token, **_SAME_WAY
    ),
    "new-prompt-diverges": Mutant(
        what="a repeatable step with other arguments parks its turn", patch=at_replay.new_prompt_diverges, **_SAME_WAY
    ),
    "time-read-anew": Mutant(
        what="`ctx.now` reads the clock again during replay", patch=at_replay.time_read_again, **_SAME_WAY
    ),
    "chance-by-attempt": Mutant(
        what="each attempt gets different random numbers and UUIDs", patch=at_replay.chance_by_attempt, **_SAME_WAY
    ),
    "variables-passed-on": Mutant(
        what="context variables of a handler reach later turns", patch=at_replay.variables_passed_on, **_SAME_WAY
    ),
    "commit-keeps-ids": Mutant(
        what="the turn after a commit has the ids of the one before", patch=at_long_turns.ids_as_before, **_LONG_TURNS
    ),
    "commit-not-counted": Mutant(
        what="a replay of the log does not count a commit", patch=at_long_turns.count_not_replayed, **_LONG_TURNS
    ),
    "lanes-count-on": Mutant(
        what="the numbering of child tasks does not restart after a commit",
        patch=at_long_turns.lanes_count_on,
        **_LONG_TURNS,
    ),
    "held-list-dropped": Mutant(
        what="a list that is held across a commit is detached from the state",
        patch=at_long_turns.references_dropped,
        **_LONG_TURNS,
    ),
    "others-come-between": Mutant(
        what="other messages overtake one that has failed after a commit",
        patch=at_long_turns.others_come_between,
        **_LONG_TURNS,
    ),
    "commit-made-again": Mutant(
        what="a handler that starts again repeats its last commit", patch=at_long_turns.commit_made_again, **_LONG_TURNS
    ),
    "inner-steps-anew": Mutant(
        what="nested steps get different ids in each execution",
        patch=at_long_turns.inner_steps_repeated,
        **_LONG_TURNS,
    ),
    "order-not-replayed": Mutant(
        what="cancellation requests are not replayed after a crash", patch=at_cancels.order_not_replayed, **_CANCELS
    ),
    "order-hits-what-runs": Mutant(
        what="a cancellation request also cancels whichever turn is current",
        patch=at_cancels.order_hits_what_runs,
        **_CANCELS,
    ),
    "turns-before-orders": Mutant(
        what="after a rollback, turns start before cancellation requests are replayed",
        patch=at_cancels.turns_before_orders,
        **_CANCELS,
    ),
    "mark-not-restored": Mutant(
        what="an epoch forgets which messages are cancelled", patch=at_cancels.mark_not_restored, **_CANCELS
    ),
    "nothing-held-back": Mutant(
        what="a re-executed cancelled turn starts new steps", patch=at_cancels.nothing_held_back, **_CANCELS
    ),
    "never-tidied-up": Mutant(
        what="a cancelled message is dropped without cleanup although its turn has run steps",
        patch=at_cancels.cleanup_never_runs,
        **_CANCELS,
    ),
    "calls-go-on": Mutant(
        what="the calls of a cancelled turn are not cancelled", patch=at_cancels.calls_not_cancelled, **_CANCELS
    ),
    "cleanup-calls-cancelled": Mutant(
        what="a replayed cancellation also cancels the calls of the cleanup",
        patch=at_cancels.cleanup_calls_cancelled,
        blind=False,
        workload="cleanups",
    ),
    "undone-request-not-sent": Mutant(
        what="after a rollback, a cancellation overtakes a request that must be sent again",
        patch=at_cancels.undone_request_not_sent,
        blind=False,
        workload="cleanups",
    ),
    "undone-request-stays-in-step": Mutant(
        what="after a rollback, a cancelled turn does not send its steps' requests again",
        patch=at_cancels.undone_request_stays_in_step,
        blind=False,
        workload="cleanups",
    ),
    "questions-stay": Mutant(
        what="the questions of a cancelled turn stay open", patch=at_cancels.questions_stay, **_CANCELS
    ),
    "no-catching-up": Mutant(
        what="a turn is cancelled before its sub-agents have finished replaying",
        patch=at_cancels.no_catching_up,
        **_SUB_AGENTS,
    ),
    "ended-step-hides-its-steps": Mutant(
        what="a step whose outcome a cancelled turn never saw does not replay its nested steps",
        patch=at_cancels.ended_step_hides_its_steps,
        **_SUB_AGENTS,
    ),
    "released-step-hides-its-steps": Mutant(
        what="after a rollback, the steps nested in a released step are not found",
        patch=at_cancels.released_step_hides_its_steps,
        **_SUB_AGENTS,
    ),
    "steps-begin-beside-the-tidying": Mutant(
        what="a tool starts its first step after its turn was cancelled",
        patch=at_cancels.steps_start_during_cleanup,
        **_SUB_AGENTS,
        faults=(),
        world=_MANY_JOBS,
    ),
    "steps-outrun-the-cancellation": Mutant(
        what="a step makes new calls while its cancellation is pending",
        patch=at_cancels.steps_outrun_the_cancellation,
        **_SUB_AGENTS,
        faults=(),
        world=_MANY_JOBS,
    ),
    "parking-cuts-tools-off": Mutant(
        what="a step in doubt parks its turn in the middle of another tool",
        patch=at_cancels.parking_cuts_tools_off,
        faults=_repeated("crash-at", (500, 1500, 2500, 3500), point="effect.called"),
        **_SUB_AGENTS,
    ),
    "restarts-before-inner-decision": Mutant(
        what="a settled step restarts while a step inside it is in doubt, and so needs a second decision",
        patch=at_replay.restarts_before_inner_decision,
        **_SUB_AGENTS,
    ),
    "new-tool-needs-operator": Mutant(
        what="a request that offers one more tool does not get its record",
        patch=at_replay.new_tool_needs_operator,
        **_ANY_ORDER,
    ),
    "new-token-loses-record": Mutant(
        what="a run with the same topic and another intent pays again",
        patch=at_replay.new_token_loses_record,
        **_ANY_ORDER,
    ),
    "settings-ignored": Mutant(
        what="a run takes the record of another system prompt",
        patch=at_replay.settings_ignored,
        **_ANY_ORDER,
    ),
    "new-call-dismisses-record": Mutant(
        what="a reworded request pays again after another was declared new",
        patch=at_replay.new_call_dismisses_record,
        **_ANY_ORDER,
        faults=(),
        world=_MANY_JOBS,
    ),
    "new-payment-dismisses-record": Mutant(
        what="a reworded nested payment runs again after another was declared new",
        patch=at_replay.new_payment_dismisses_record,
        **_ANY_ORDER,
        faults=(),
        world=_MANY_JOBS,
    ),
    "retry-keeps-rejected-state": Mutant(
        what="a retried call starts from the state that its rejection committed",
        patch=at_replay.retry_keeps_rejected_state,
        blind=False,
        workload="token-retries",
    ),
    "retry-point-not-saved": Mutant(
        what="a rejected call cannot be retried",
        patch=at_replay.retry_point_not_saved,
        blind=False,
        workload="token-retries",
    ),
    "awake-turn-sleeps": Mutant(
        what="a turn sleeps although it holds an unsavable object", patch=at_waiting.awake_turn_sleeps, **_WAITERS
    ),
    "awake-step-sleeps": Mutant(
        what="a turn sleeps inside a nested run", patch=at_waiting.awake_step_sleeps, **_WAITERS
    ),
    "borrows-without-decision": Mutant(
        what="a request gets the record of another input without an operator",
        patch=at_replay.borrows_without_decision,
        **_ANY_ORDER,
    ),
    "known-by-place": Mutant(
        what="a request reuses the next record of its task regardless of the input",
        patch=at_replay.known_by_place,
        **_ANY_ORDER,
    ),
    "known-by-input-alone": Mutant(
        what="a reworded request counts as new although a payment depends on the old answer",
        patch=at_replay.known_by_input_alone,
        **_ANY_ORDER,
        faults=(),
        world=_MANY_JOBS,
    ),
    "new-after-a-move": Mutant(
        what="a request that is reordered and reworded pays again",
        patch=at_replay.new_after_a_move,
        **_ANY_ORDER,
        faults=(),
        world=_MANY_JOBS,
    ),
    "replaced-records-count": Mutant(
        what="a reworded request takes a record that was replaced",
        patch=at_replay.replaced_records_count,
        **_ANY_ORDER,
        faults=_repeated("crash-together", range(1500, 10_000, 700)),
        world={**_MANY_JOBS, "turns": True},
    ),
    "model-runs-on": Mutant(
        what="a repeatable step whose wait is cancelled is not stopped", patch=at_cancels.model_runs_on, **_CANCELS
    ),
    "stand-in-not-awaited": Mutant(
        what="a rollback abandons a lost host while its recovery worker is starting",
        patch=at_recovery_workers.not_awaited,
        **_FLEET,
    ),
    "log-never-read": Mutant(
        what="no host recovers a lost host's log", patch=at_recovery_workers.never_ordered, **_FLEET
    ),
    "log-not-begun": Mutant(
        what="losing a worker before its log is initialized causes a rollback",
        patch=at_recovery_workers.log_not_begun,
        **_ONE_URL,
    ),
    "log-begun-twice": Mutant(
        what="a recovery worker reinitializes a log that has turns",
        patch=at_recovery_workers.log_begun_twice,
        **_ONE_URL,
    ),
    "writer-unchecked": Mutant(
        what="a replaced host treats a rejected commit as successful",
        patch=at_recovery_workers.writer_unchecked,
        faults=at_recovery_workers.CUT_OFF,
        **_FLEET,
    ),
    "broken-commit-believed": Mutant(
        what="a commit whose connection has broken is not sent again",
        patch=at_recovery_workers.broken_commit_believed,
        faults=at_recovery_workers.BREAKS,
        **_FLEET,
    ),
    "other-row-ignored": Mutant(
        what="a claim counts although the database has an earlier one",
        patch=at_recovery_workers.other_row_ignored,
        faults=at_recovery_workers.RESTORES,
        **_FLEET,
    ),
    "fence-raised-early": Mutant(
        what="the first host to receive a restore command fences the effect ledger",
        patch=at_recovery_workers.fence_raised_early,
        faults=at_recovery_workers.RESTORES,
        **_FLEET,
    ),
    "arrival-forgotten": Mutant(
        what="losing a host just as it receives agents causes a rollback",
        patch=at_recovery_workers.arrival_forgotten,
        **_FLEET,
    ),
    "gap-unmarked": Mutant(
        what="`recover` does not record that the database has lost steps",
        patch=at_disasters.gap_unmarked,
        faults=at_disasters.STEPS_LOST,
        **_FLEET,
    ),
    "recover-goes-back": Mutant(
        what="`recover` discards intact logs and rolls back",
        patch=at_disasters.logs_given_up,
        faults=at_disasters.WHOLE,
        **_FLEET,
    ),
    "row-lease-unchecked": Mutant(
        what="the database accepts a write from a replaced leader", patch=at_election.lease_unchecked, **_ONE_URL
    ),
    "row-beat-unchecked": Mutant(
        what="a retried ledger write is applied twice", patch=at_election.beat_unchecked, **_ONE_URL
    ),
    "row-refusal-believed": Mutant(
        what="a write of the ledger that was refused counts as confirmed",
        patch=at_election.refusal_believed,
        **_ONE_URL,
        # The leader freezes with a write pending, and resumes after its successor is elected.
        faults=_repeated("pause-coordinator", (1000,), for_ms=4000, point="seal.before_propose"),
        world={"workload": "ring", "faults_ns": 7 * SECOND},
    ),
    "row-never-lapses": Mutant(
        what="a leader whose database statement hangs never steps down", patch=at_election.never_lapses, **_ONE_URL
    ),
    "row-taken-early": Mutant(
        what="a follower waits for half of the leader's lease", patch=at_election.taken_early, **_ONE_URL
    ),
    "row-gap-ignored": Mutant(
        what="a lagging follower skips compacted entries without loading the ledger snapshot",
        patch=at_election.gap_ignored,
        **_ONE_URL,
    ),
    "rows-kept": Mutant(
        what="a ledger snapshot does not compact old entries",
        patch=at_election.rows_kept,
        **_ONE_URL,
        # Frequent epochs fill the ledger.
        faults=(),
        world={"workload": "ring", "interval_ns": 50 * MS, "pause_ns": 0, "store_ns": MS, "policy": "periodic"},
    ),
    "stays-with-leader": Mutant(
        what="a worker never switches to a new leader", patch=at_election.stays_with_leader, **_ONE_URL
    ),
    "outage-unseen": Mutant(
        what="a follower mistakes a database outage for a failure of the leader's worker",
        patch=at_recovery_workers.outage_unseen,
        **_ONE_URL,
    ),
    "impatient-with-workers": Mutant(
        what="a worker that pauses for seconds is replaced",
        patch=at_detection.impatient_with_workers,
        blind=False,
        workload="routine",
    ),
    "impatient-with-leader": Mutant(
        what="a leader that pauses for seconds is replaced",
        patch=at_detection.impatient_with_leader,
        blind=False,
        workload="routine",
    ),
    "shutdown-awaits-takeover": Mutant(
        what="a shutdown waits out the takeover delay of a lost worker",
        patch=at_detection.shutdown_awaits_takeover,
        blind=False,
        workload="routine-mqtt",
    ),
    "leader-port-ignored": Mutant(
        what="a dead leader gets the whole silence timeout", patch=at_detection.leader_port_ignored, **_ONE_URL
    ),
    "worker-port-ignored": Mutant(
        what="a worker that died with the leader gets the whole silence timeout",
        patch=at_detection.worker_port_ignored,
        **_ONE_URL,
    ),
    "unreachable-admitted": Mutant(
        what="a worker that nobody reaches may join", patch=at_detection.unreachable_admitted, **_ONE_URL
    ),
    "unreachable-kept": Mutant(
        what="a worker that becomes unreachable keeps its shards", patch=at_detection.unreachable_kept, **_ONE_URL
    ),
    "failed-commits-ignored": Mutant(
        what="a worker that cannot commit keeps its shards", patch=at_detection.failed_commits_ignored, **_ONE_URL
    ),
    "never-stands-back": Mutant(
        what="a leader that no other worker reaches keeps the lease",
        patch=at_election.never_stands_back,
        **_ONE_URL,
        faults=(Fault(kind="cut-off", at_ns=SECOND, for_ns=STEP_DOWN_NS + 2 * SECOND, who=LEADER),),
        world={
            "workload": "ring",
            "nodes": 3,
            "spares": 0,
            "coordinators": 3,
            "tick_ns": 5 * SECOND,
            "interval_ns": 5 * SECOND,
            "faults_ns": STEP_DOWN_NS + 2 * SECOND,
        },
    ),
    "new-field-ignored": Mutant(
        what="an old worker ignores a new field of a message",
        patch=at_versions.new_field_ignored,
        workload="routine",
        blind=False,
    ),
    "catalogs-not-sent": Mutant(
        what="no worker learns which messages the others can read",
        patch=at_versions.catalogs_not_sent,
        workload="routine",
        blind=False,
    ),
    "undone-release-forgotten": Mutant(
        what="after a rollout is reverted, old code handles a message that it can only partly read",
        patch=at_versions.undone_release_forgotten,
        workload="routine",
        blind=False,
    ),
    "unknown-state-dropped": Mutant(
        what="old code does not write a new state field back",
        patch=at_versions.unknown_state_dropped,
        workload="routine",
        blind=False,
    ),
    "unknown-changes-skipped": Mutant(
        what="old code does not replay the logged changes of a new state field",
        patch=at_versions.unknown_changes_skipped,
        workload="routine",
        blind=False,
    ),
    "limit-skips-recovery": Mutant(
        what="a new leader grants permits before it knows the running steps",
        patch=at_limits.skips_recovery,
        blind=False,
        workload="limits",
    ),
    "limit-only-paces": Mutant(
        what="grants are evenly spaced, but the starts in a period are not counted",
        patch=at_limits.only_paces,
        blind=False,
        workload="limits",
    ),
    "limit-keeps-lost-permits": Mutant(
        what="the permits of a dead worker are never freed",
        patch=at_limits.keeps_lost_permits,
        blind=False,
        workload="limits",
    ),
    "limit-ignores-tenants": Mutant(
        what="the oldest step gets the next permit, whoever its tenant is",
        patch=at_limits.ignores_tenants,
        blind=False,
        workload="limits",
    ),
    "limit-forgets-usage": Mutant(
        what="a new leader renews every budget",
        patch=at_limits.forgets_usage,
        blind=False,
        workload="limits",
    ),
    "limit-checks-one-of-several": Mutant(
        what="a step with several limits waits for only one",
        patch=at_limits.checks_one_of_several,
        blind=False,
        workload="limits",
    ),
    "limit-blocks-its-flow": Mutant(
        what="a long queue for a limit holds back turns that do not need it",
        patch=at_admission.long_waits_block,
        **_BACKLOG,
    ),
    "limit-never-recalls": Mutant(
        what="a turn that was suspended in a limit's queue never runs again",
        patch=at_admission.throttled_not_recalled,
        **_BACKLOG,
    ),
    "limit-strict-priority": Mutant(
        what="a lower priority gets no permit while a higher one waits",
        patch=at_limits.strict_priority,
        blind=False,
        workload="limits",
    ),
    "restored-outputs-leave": Mutant(
        what="restored outputs are released without waiting for the rule",
        patch=at_rules.restored_outputs_leave,
        **_RULES,
    ),
    "unknown-counts-as-held": Mutant(
        what="a rule that raises counts as passed", patch=at_rules.unknown_counts_as_held, **_RULES
    ),
    "newcomer-not-told": Mutant(
        what="a registering participant is not told that a rule gates its outputs",
        patch=at_rules.newcomer_not_told,
        **_RULES,
    ),
}
"""All mutants by name, in the order of the table in ``simulations/mutants/README.md``."""


def unknown_mutant_message(name: str) -> str:
    """Return the error message for an unknown mutant, with suggestions."""
    from difflib import get_close_matches

    near = ", ".join(get_close_matches(name, MUTANTS, n=3, cutoff=0.0))
    return (
        f"there is no mutant {name!r}; there are {len(MUTANTS)}, of which the closest are {near}; "
        "`cleancut simulate mutants` lists them all"
    )
