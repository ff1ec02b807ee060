"""Planted bugs (mutants) for testing the simulator. A run's options switch one on.

A mutant patches the product's code for one run.
With most mutants the cluster's own check of each cut (the assembler) is switched off, so that the simulator's oracles must find the
bug, and not the product. Each mutant must be caught within 2,000 seeds. ``cleancut simulate mutants --write
simulations/mutants/README.md`` updates the table of results.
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
from simulations.mutants.epochs import rules as at_rules
from simulations.mutants.epochs import snapshots as at_snapshots
from simulations.mutants.epochs import stores as at_store
from simulations.mutants.execution import calls as at_calls
from simulations.mutants.execution import cancels as at_cancels
from simulations.mutants.execution import dead_letters as at_letters
from simulations.mutants.execution import long_turns as at_long_turns
from simulations.mutants.execution import one_turn
from simulations.mutants.execution import replay as at_same_way
from simulations.mutants.execution import schedules as at_schedules
from simulations.mutants.execution import sleep as at_sleep
from simulations.mutants.execution import turns as at_turns
from simulations.mutants.execution import undo as at_undo
from simulations.mutants.execution import waiting as at_waiting
from simulations.mutants.hosting import busy as at_busy
from simulations.mutants.hosting import drain as at_drain
from simulations.mutants.hosting import handovers as at_handovers
from simulations.mutants.hosting import mixed_versions as at_versions
from simulations.mutants.hosting import placement as at_elsewhere
from simulations.mutants.hosting import shards as at_shards
from simulations.mutants.recovery import carried
from simulations.mutants.recovery import detection as at_detection
from simulations.mutants.recovery import disasters as at_disasters
from simulations.mutants.recovery import election as at_election
from simulations.mutants.recovery import leases as at_leases
from simulations.mutants.recovery import recovery_workers as at_stand_ins
from simulations.mutants.recovery import refusals as at_refusals
from simulations.mutants.recovery import rollbacks as at_recovery
from simulations.mutants.runtime import api as at_api
from simulations.mutants.runtime import drivers as at_drivers
from simulations.mutants.runtime import edges as at_edges
from simulations.mutants.runtime import external as at_outside
from simulations.mutants.runtime import layers as at_layers
from simulations.options import PATIENT_NS, Fault
from simulations.world.event_queue import MS, SECOND
from simulations.world.patcher import Patcher

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

_active = ""


def on(name: str) -> bool:
    """Whether this mutant is switched on."""
    return _active == name


@dataclass(frozen=True, kw_only=True)
class Mutant:
    """One planted bug."""

    what: str
    """The bug in words."""
    patch: Callable[[Patcher], None]
    blind: bool = True
    """Switch the assembler's checks off."""
    recovery: bool = False
    """A bug in rollbacks, which only worlds with recovery have."""
    elsewhere: bool = False
    """A bug in placement or renames, which only worlds with `Options.elsewhere` have."""
    turns: bool = False
    """A bug in logs of turns, which only worlds that log turns have."""
    deploys: bool = False
    """A bug in handovers, which only worlds with `Options.deploys` have."""
    adaptive: bool = False
    """A bug that only a policy has which leaves out epochs."""
    collects: bool = False
    """A bug that only worlds with `Options.collects` have."""
    asks: bool = False
    """A bug that only an operator meets who asks at a point of the protocol."""
    cut_off: bool = False
    """A bug in effect leases, which only worlds with a host that is cut off show."""
    blocked: bool = False
    """A bug that only worlds with a blocked event loop have."""
    markers: Literal["all", "in-use", "mixed"] = "all"
    """`Options.markers` of its worlds."""
    faults: tuple[str | Fault, ...] | None = None
    """The faults of its worlds, or their kinds, for a bug that drawn ones seldom bring out; None: those that the seed draws."""
    world: Mapping[str, Any] = field(default_factory=dict)
    """Options that its worlds have in place of drawn ones."""
    workload: str | None = None
    """The only workload that finds the bug; None: any that the seed draws."""


@contextmanager
def planted(name: str) -> Iterator[None]:
    """Switch a mutant on for one run; "" for none.

    Raises:
        KeyError: There is no such mutant.
    """
    global _active  # noqa: PLW0603 - one run at a time in a process; reset below
    patcher = Patcher()
    try:
        if name:
            mutant = MUTANTS[name]
            if mutant.blind:
                _blind(patcher)
            mutant.patch(patcher)
        _active = name
        yield
    finally:
        _active = ""
        patcher.undo()


def _blind(patcher: Patcher) -> None:
    """Switch off the checks of the assembler and of channels."""
    import coordinator.leader.assembler as assembler
    import protocol.offline.verify as verify
    import protocol.snapshot.cut as cut

    patcher.method(cut, "check_cut", lambda _: lambda *_args, **_more: None)
    patcher.method(verify, "violations", lambda _: lambda *_args, **_more: iter(()))
    patcher.method(assembler, "_foreign", lambda _: lambda *_args: None)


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
"""Properties that all planted bugs of one kind share."""
_SMALL: Final = {"nodes": 3, "topology": "mesh", "faults_ns": 4 * SECOND, "interval_ns": 300 * MS, "store_ns": 5 * MS}
"""A world in which epochs commit while there are faults."""
_BUSY: Final = {
    **_SMALL,
    "workload": "bank",
    "tick_ns": 60 * MS,
    "burst": 3,
    "latency_ns": 5 * MS,
    "jitter_ns": 40 * MS,
}
"""The same, with messages in flight at most cuts."""
_BRIEF: Final = {**_SMALL, "workload": "bank", "nodes": 2, "coordinators": 1, "tick_ns": 200 * MS, "faults_ns": MS}
"""A cluster that costs next to nothing, for bugs that an act after its run finds."""
_READER: Final[dict[str, Any]] = {"faults": (), "world": {**_BRIEF, "reader": True}}
_MQTT: Final[dict[str, Any]] = {"faults": (), "world": {**_BRIEF, "transports": True, "broker": True}}
_WEBSOCKET: Final[dict[str, Any]] = {"faults": (), "world": {**_BRIEF, "transports": True, "broker": False}}
_SEALED: Final[dict[str, Any]] = {"faults": (), "world": {**_BUSY, "sealed": True, "faults_ns": 2 * SECOND}}
_OVERLAPPING: Final = {**_BUSY, "max_concurrent": 3, "interval_ns": 20 * MS, "pause_ns": 0, "faults_ns": 2 * SECOND}
"""An epoch begins before the one before has closed its channels."""
_SELDOM: Final = {
    **_SMALL,
    "workload": "hot-spot",
    "tick_ns": 2 * SECOND,
    "latency_ns": 40 * MS,
    "faults_ns": 9 * SECOND,
}
"""Jobs are seldom, so one may be on its way to a participant in which nothing has changed."""
_SLOW: Final = {"interval_ns": 3 * SECOND, "max_concurrent": 1, "tick_ns": SECOND, "burst": 1, "deep": False}
"""For bugs that show only when minutes have passed: little happens in them, so the run is short."""

MUTANTS: Final[dict[str, Mutant]] = {
    "late-marker": Mutant(what="a message overtakes the marker", patch=at_snapshots.late_marker),
    "late-marker-seen": Mutant(what="the same, and the assembler looks", patch=at_snapshots.late_marker, blind=False),
    "always-idle": Mutant(
        what="a channel with messages on their way counts as idle", patch=at_markers.always_idle, markers="in-use"
    ),
    "deferred-never-sent": Mutant(
        what="a message leaves without the deferred marker", patch=at_markers.never_ahead, markers="in-use"
    ),
    "idle-is-empty": Mutant(
        what="what was recorded on an idle channel is dropped",
        patch=at_markers.idle_is_empty,
        markers="in-use",
        faults=(),
        world={**_BUSY, "tick_ns": 200 * MS},
    ),
    "idle-too-early": Mutant(
        what="channels are called idle before all have recorded", patch=at_markers.word_early, markers="in-use"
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
        what="a frame ahead of a gap is taken as the next",
        patch=at_snapshots.no_fifo,
        faults=("lose", "reorder"),
        world={**_BUSY, "broker": True},
    ),
    "repeats": Mutant(what="a frame that comes again is taken again", patch=at_snapshots.repeats),
    "early-ack": Mutant(
        what="acknowledged before it was handed on",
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
        what="what was lost does not leave again",
        patch=at_snapshots.no_resend,
        faults=("lose",),
        world={**_SMALL, "broker": True},
    ),
    "old-session": Mutant(what="frames of a peer's older session are taken", patch=at_snapshots.old_session),
    "early-report": Mutant(
        what="reported before the last marker is in", patch=at_snapshots.early_report, faults=(), world=_BUSY
    ),
    "stale-marker": Mutant(
        what="the marker of an ended epoch counts for an open one",
        patch=at_snapshots.stale_marker,
        faults=("abort", "slow"),
        world=_BUSY,
    ),
    "newest-only": Mutant(
        what="of overlapping epochs only the newest records",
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
        what="reported while packs are not durable yet", patch=at_drivers.snapshot_before_packs
    ),
    "no-file-sync": Mutant(
        what="a put is answered before its bytes are synced", patch=at_store.sync_of_files(lambda *_: None)
    ),
    "no-folder-sync": Mutant(what="a put is answered before its name is synced", patch=at_store.no_folder_sync),
    "sync-again": Mutant(
        what="an fsync that failed is tried again and believed", patch=at_store.sync_of_files(at_store.sync_twice)
    ),
    "folder-believed": Mutant(
        what="a folder's fsync is believed although an earlier one failed", patch=at_store.folder_believed
    ),
    "digest-unchecked": Mutant(
        what="an object is decoded although its digest is not that of its name", patch=at_store.digest_unchecked
    ),
    "chunk-unchecked": Mutant(
        what="a chunk is taken whatever its digest is",
        patch=at_store.chunk_unchecked,
        faults=("store-rot",),
        world=_SMALL,
    ),
    "packs-unread": Mutant(
        what="verification does not look into packs", patch=at_store.packs_unread, faults=("store-rot",), world=_SMALL
    ),
    "listing-believed": Mutant(
        what="what a listing does not name is called lost",
        patch=at_store.listing_believed,
        faults=("store-stale-list",),
        world=_SMALL,
    ),
    "damage-stays": Mutant(
        what="a damaged object is in the way of the right one",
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
        world={**_SMALL, **_SLOW, "nodes": 2, "coordinators": 1},
    ),
    "scrub-needs-commits": Mutant(
        what="a cluster at rest is not scrubbed", patch=at_store.scrub_needs_commits, adaptive=True
    ),
    "damaged-pack-kept": Mutant(
        what="a pack is found damaged and named again",
        patch=at_store.damaged_pack_kept,
        faults=(),
        world={**_SMALL, **_SLOW, "nodes": 2, "coordinators": 1},
    ),
    "mac-unchecked": Mutant(
        what="frames are taken whatever their MAC is", patch=at_store.mac_unchecked, faults=("forge",), world=_BUSY
    ),
    "any-key-opens": Mutant(
        what="a sealed frame is opened with the key of any peer", patch=at_edges.any_key_opens, **_SEALED
    ),
    "not-encrypted": Mutant(what="sealed frames stay readable", patch=at_edges.not_encrypted, **_SEALED),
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
        what="a log's reader does not notice segments that were begun after it listed the names",
        patch=at_edges.later_segments_unmissed,
        **_READER,
    ),
    "batches-uncut": Mutant(
        what="a reader gets records twice if a drop joins two segments", patch=at_edges.batches_uncut, **_READER
    ),
    "names-tell-changes": Mutant(
        what="a reader takes two drops that change no name for damage", patch=at_edges.names_tell_changes, **_READER
    ),
    "aborted-forgets": Mutant(
        what="what had changed before an aborted epoch counts as stored",
        patch=at_store.aborted_forgets,
        faults=("abort",),
        world={**_SMALL, "workload": "growth", "nodes": 2, "tick_ns": 200 * MS},
    ),
    "aborted-named": Mutant(
        what="chunks of an aborted epoch are named by the next",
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
        what="the same, and the assembler looks",
        patch=at_layers.repeated_despite_messages,
        blind=False,
        faults=(),
        world=_SELDOM,
    ),
    "never-repeated": Mutant(
        what="an idle participant writes a snapshot in each epoch", patch=at_layers.never_repeated
    ),
    "timers-do-not-age": Mutant(what="timers of an earlier cut count from this one", patch=at_layers.timers_do_not_age),
    "patch-empty": Mutant(what="a patch copies the old record", patch=at_layers.patch_empty, workload="growth"),
    "table-not-stored": Mutant(what="a manifest is stored without its member table", patch=at_layers.table_not_stored),
    "head-believed": Mutant(
        what="the first report of a session is believed", patch=at_layers.head_believed, world={"bucket": True}
    ),
    "head-forgotten": Mutant(
        what="an idle epoch reads the heads from a bucket", patch=at_layers.head_forgotten, world={"bucket": True}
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
        what="committed while the manifest is being written", patch=at_snapshots.commit_before_manifest
    ),
    "told-at-seal": Mutant(what="the commit is announced at the seal", patch=at_snapshots.told_at_seal),
    "sealed-aborted": Mutant(
        what="a sealed epoch can be aborted", patch=at_snapshots.sealed_aborted, faults=("abort",), world=_SMALL
    ),
    "forsaken-unasked": Mutant(
        what="a sealed epoch is given up although its manifest can still come", patch=at_store.forsaken_unasked
    ),
    "sealed-for-ever": Mutant(
        what="a sealed epoch whose parts are gone is never given up", patch=at_store.sealed_for_ever
    ),
    "any-term": Mutant(what="the ledger takes commands of a deposed leader", patch=at_snapshots.any_term),
    "obeys-any-term": Mutant(
        what="participants obey a deposed leader",
        patch=at_snapshots.obeys_any_term,
        faults=("split-leader",),
        world={**_SMALL, "coordinators": 3, "faults_ns": 8 * SECOND},
    ),
    "join-open": Mutant(what="the topology changes while an epoch is open", patch=at_snapshots.join_open),
    "maker-matters": Mutant(
        what="a manifest's bytes depend on who leads",
        patch=at_snapshots.maker_matters,
        faults=("crash-leader", "depose"),
        world={**_SMALL, "coordinators": 3, "store_ns": 100 * MS},
    ),
    "no-retry": Mutant(
        what="a proposal that was lost is not made again",
        patch=at_snapshots.no_retry,
        faults=("log-lose", "log-refuse"),
        world=_SMALL,
    ),
    "not-handed-over": Mutant(
        what="what was in flight does not come back",
        patch=at_recovery.not_handed_over,
        blind=False,
        recovery=True,
        faults=("crash",),
        world=_BUSY,
    ),
    "handed-over-twice": Mutant(
        what="what was in flight comes back twice",
        patch=at_recovery.handed_over_twice,
        blind=False,
        recovery=True,
        faults=("crash",),
        world=_BUSY,
    ),
    "timers-lost": Mutant(what="timers do not come back", patch=at_recovery.timers_lost, blind=False, recovery=True),
    "state-kept": Mutant(
        what="an agent keeps the state that it has", patch=at_recovery.state_kept, blind=False, recovery=True
    ),
    "not-acknowledged-again": Mutant(
        what="a repeated restore order is not answered",
        patch=at_recovery.not_acknowledged_again,
        blind=False,
        recovery=True,
        faults=("crash", Fault(kind="crash-at", for_ns=SECOND, point="restore.sent", nth=2)),
        world={**_SMALL, **_SLOW, "nodes": 2, "coordinators": 3, "by_hand": False},
    ),
    "begun-early": Mutant(
        what="an incarnation begins before all have their parts",
        patch=at_recovery.begun_early,
        blind=False,
        recovery=True,
    ),
    "not-fenced": Mutant(
        what="restore orders leave before the store is fenced", patch=at_recovery.not_fenced, blind=False, recovery=True
    ),
    "old-incarnation": Mutant(
        what="frames of an older incarnation are taken",
        patch=at_recovery.old_incarnation_taken,
        blind=False,
        recovery=True,
    ),
    "streams-kept": Mutant(
        what="channels go on where the older incarnation's ended",
        patch=at_recovery.left_as_it_was,
        blind=False,
        recovery=True,
        faults=("crash",),
        world={**_SMALL, **_SLOW, "nodes": 2, "coordinators": 1},
    ),
    "back-to-the-base": Mutant(
        what="a rollback goes to where the incarnation began, not to its newest epoch",
        patch=at_recovery.sealed_passed_over,
        blind=False,
        recovery=True,
    ),
    "incarnation-in-memory": Mutant(
        what="the incarnation that is entered is not on the disk",
        patch=at_recovery.incarnation_in_memory,
        blind=False,
        recovery=True,
    ),
    "any-session": Mutant(
        what="orders are obeyed whatever session they name", patch=at_recovery.any_session, blind=False, recovery=True
    ),
    "newer-dropped": Mutant(
        what="what comes from a newer incarnation is dropped",
        patch=at_recovery.newer_dropped,
        blind=False,
        recovery=True,
    ),
    "restored-again": Mutant(
        what="a repeated restore order is carried out again",
        patch=at_recovery.restored_again,
        blind=False,
        recovery=True,
        faults=("crash", "cut-control", "crash-leader"),
        world={**_SMALL, "store_ns": 100 * MS},
    ),
    "timers-twice": Mutant(what="timers come back twice", patch=at_recovery.timers_twice, blind=False, recovery=True),
    "timers-by-wall-clock": Mutant(
        what="after a rollback, leaders' wall clocks say how old timers are",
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
        what="input that an agent has had by another way is delivered again",
        patch=at_elsewhere.input_of_two_hosts,
        **_OUTSIDE,
        elsewhere=True,
    ),
    "input-had-forgotten": Mutant(
        what="which input its agents have had is no part of a cut",
        patch=at_elsewhere.input_had_forgotten,
        **_OUTSIDE,
        elsewhere=True,
    ),
    "input-stays-away": Mutant(
        what="who comes back after others took its agents does not replay what it had acknowledged",
        patch=at_elsewhere.input_stays_away,
        **_OUTSIDE,
        elsewhere=True,
    ),
    "renamed-anew": Mutant(
        what="an agent that begins again does its work under the name that it has by now",
        patch=at_elsewhere.renamed_anew,
        **_OUTSIDE,
        elsewhere=True,
    ),
    "input-misnamed": Mutant(
        what="input that comes again goes to whoever has its agent's name by now",
        patch=at_elsewhere.input_misnamed,
        **_OUTSIDE,
        elsewhere=True,
    ),
    "two-hosts": Mutant(
        what="an agent that goes to another host stays where it was, too",
        patch=at_elsewhere.two_hosts,
        **_ELSEWHERE,
    ),
    "left-on-the-way": Mutant(
        what="what was in flight to an agent from another host is not delivered",
        patch=at_elsewhere.left_on_the_way,
        **_ELSEWHERE,
        faults=("move",),
        world={**_BUSY, "takeover_ns": SECOND},
    ),
    "names-on-the-way": Mutant(
        what="what was in flight keeps the names of the epoch",
        patch=at_elsewhere.names_on_the_way,
        **_ELSEWHERE,
        faults=("swap",),
        world=_BUSY,
    ),
    "names-of-one-rollback": Mutant(
        what="only the names of the newest rollback count, wherever the next one goes",
        patch=at_elsewhere.names_of_one_rollback,
        **_ELSEWHERE,
    ),
    "map-unchecked": Mutant(
        what="a map of names is carried out whatever it says",
        patch=at_elsewhere.map_unchecked,
        **_ELSEWHERE,
    ),
    "given-is-lost": Mutant(
        what="a host that comes back has not what it had been given",
        patch=at_elsewhere.given_is_lost,
        **_ELSEWHERE,
    ),
    "given-up-unasked": Mutant(
        what="a restore gives up whatever nobody takes",
        patch=at_elsewhere.given_up_unasked,
        **_ELSEWHERE,
    ),
    "begun-as-before": Mutant(
        what="an agent that was given up begins anew as the one that it was",
        patch=at_elsewhere.begun_as_before,
        **_ELSEWHERE,
        faults=("give-up",),
        world={**_SMALL, "workload": "pipeline", "takeover_ns": 0, "spares": 0, "lease_ns": 1500 * MS},
    ),
    "behind-its-sender": Mutant(
        what="what waits for an agent goes on from an heir, wherever its sender is",
        patch=at_elsewhere.behind_its_sender,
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
        what="a rollback goes further back although the policy refuses",
        patch=at_elsewhere.policy_ignored,
        **_ELSEWHERE,
    ),
    "restore-behind-seal": Mutant(
        what="a restore that comes behind a seal in the log is refused",
        patch=at_refusals.behind_seal,
        recovery=True,
        asks=True,
    ),
    "restore-behind-join": Mutant(
        what="a restore is refused if a participant comes or goes just then",
        patch=at_refusals.behind_join,
        recovery=True,
        asks=True,
    ),
    "trigger-impatient": Mutant(
        what="a trigger does not wait for a join or a rollback",
        patch=at_refusals.trigger_impatient,
        recovery=True,
        asks=True,
    ),
    "owner-unchecked": Mutant(
        what="whoever writes a log does not look whether it is still the owner",
        patch=at_outside.owner_unchecked,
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
        what="a step is claimed when it has been done",
        patch=at_outside.claim_after_call,
        **_OUTSIDE,
    ),
    "token-of-chance": Mutant(
        what="a step's token is another one each time",
        patch=at_outside.token_of_chance,
        **_OUTSIDE,
    ),
    "input-by-its-place": Mutant(
        what="an input's message is named after its place in the log",
        patch=at_outside.input_by_its_place,
        **_OUTSIDE,
    ),
    "identity-is-the-name": Mutant(
        what="clusters of one name get one identity",
        patch=at_outside.identity_is_the_name,
        **_OUTSIDE,
    ),
    "ledger-rolls-back": Mutant(
        what="the effect ledger goes back with the state",
        patch=at_outside.ledger_rolls_back,
        **_OUTSIDE,
    ),
    "undone-at-own-place": Mutant(
        what="what undone turns did is found at its own place alone",
        patch=at_outside.undone_at_own_place,
        **_OUTSIDE,
    ),
    "undone-of-any-arguments": Mutant(
        what="a step gets what an undone one did, whatever that was for",
        patch=at_outside.undone_of_any_arguments,
        **_OUTSIDE,
    ),
    "log-without-sync": Mutant(
        what="a log's records are acknowledged without a sync",
        patch=at_outside.log_without_sync,
        **_OUTSIDE,
    ),
    "acknowledged-at-once": Mutant(
        what="a log's records are acknowledged before they are written",
        patch=at_outside.acknowledged_at_once,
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
        what="an input that enters before its sync is acknowledged at once",
        patch=at_turns.input_acknowledged_on_entering,
        turns=True,
        faults=("crash", "crash-together"),
        **_OUTSIDE,
    ),
    "released-at-emit": Mutant(
        what="an output leaves when its turn commits",
        patch=at_outside.released_at_emit,
        **_OUTSIDE,
    ),
    "released-by-the-newest": Mutant(
        what="a commit releases outputs of after its cut",
        patch=at_outside.released_by_the_newest,
        **_OUTSIDE,
    ),
    "outputs-forgotten": Mutant(
        what="outputs that an epoch holds do not come back",
        patch=at_outside.outputs_forgotten,
        **_OUTSIDE,
    ),
    "sinks-unfenced": Mutant(
        what="restore orders leave before the sinks are fenced",
        patch=at_outside.sinks_unfenced,
        **_OUTSIDE,
    ),
    "input-not-replayed": Mutant(
        what="acknowledged input does not come again after a rollback",
        patch=at_outside.input_not_replayed,
        **_OUTSIDE,
    ),
    "word-overrides": Mutant(
        what="an operator's word counts although the step has its end",
        patch=at_outside.word_overrides,
        **_OUTSIDE,
    ),
    "fork-charges": Mutant(
        what="a fork in dry-run claims its steps like anybody",
        patch=at_outside.fork_charges,
        **_OUTSIDE,
    ),
    "fork-delivers": Mutant(
        what="a fork in dry-run writes to the sinks that its program names",
        patch=at_outside.fork_delivers,
        **_OUTSIDE,
    ),
    "acknowledged-unlogged": Mutant(
        what="what is received is acknowledged before it is logged",
        patch=at_turns.acknowledged_unlogged,
        **_TURNS,
    ),
    "sent-unlogged": Mutant(
        what="what turns send leaves before they are logged",
        patch=at_turns.sent_unlogged,
        **_TURNS,
    ),
    "released-unlogged": Mutant(
        what="what turns put out leaves before they are logged",
        patch=at_turns.released_unlogged,
        **_TURNS,
        workload="orders",
    ),
    "reported-unlogged": Mutant(
        what="a part is reported before the log that it covers is durable",
        patch=at_turns.reported_unlogged,
        **_TURNS,
    ),
    "beginning-unlogged": Mutant(
        what="a log that is lost looks like one that has not begun",
        patch=at_turns.beginning_unlogged,
        **_TURNS,
    ),
    "holes-passed-over": Mutant(
        what="records behind a hole in a log are replayed",
        patch=at_turns.holes_passed_over,
        **_TURNS,
    ),
    "logged-timers-by-wall-clock": Mutant(
        what="after a restart from the log, the host's wall clock says how old timers are",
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
        what="a life whose log knows nothing of a peer computes digests from the beginning",
        patch=at_turns.unknown_not_rebased,
        blind=False,
        **_TURNS,
    ),
    "truncated-at-report": Mutant(
        what="a log is shortened at the report, not at the commit",
        patch=at_turns.truncated_at_report,
        **_TURNS,
    ),
    "believed-unsynced": Mutant(
        what="who recovers a log believes what is not synced",
        patch=at_turns.believed_unsynced,
        **_TURNS,
    ),
    "failed-sync-forgotten": Mutant(
        what="a log's failed sync is taken for one that worked",
        patch=at_turns.failed_sync_forgotten,
        **_TURNS,
    ),
    "not-claimed": Mutant(
        what="a log that was recovered is left open for a twin's records",
        patch=at_turns.not_claimed,
        **_TURNS,
    ),
    "twins-input-unread": Mutant(
        what="input that a twin took is not read",
        patch=at_turns.twins_input_unread,
        **_TURNS,
        workload="orders",
        # The twin has to wake while its successor starts, between two reads.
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
        what="who has other agents than its program declares does not go on from its log",
        patch=at_turns.own_agents_only,
        **_TURNS,
        elsewhere=True,
    ),
    "hasty-rollback": Mutant(
        what="everybody goes back, and who is lost has its log",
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
        what="agents go on after their participant has asked to leave", patch=at_handovers.works_on, deploys=True
    ),
    "leaves-in-flight": Mutant(
        what="a participant leaves while messages are on their way to it",
        patch=at_handovers.leaves_in_flight,
        deploys=True,
    ),
    "suspended-unlisted": Mutant(
        what="later epochs do not name suspended agents", patch=at_handovers.suspended_unlisted, deploys=True
    ),
    "suspended-forgotten": Mutant(
        what="a rollback forgets suspended agents", patch=at_handovers.suspended_forgotten, deploys=True
    ),
    "held-sent-twice": Mutant(
        what="messages of agents that stay suspended are sent", patch=at_handovers.held_sent_twice, **_SHARDS
    ),
    "arrival-unlogged": Mutant(
        what="the log of turns does not say that agents have come",
        patch=at_handovers.arrival_unlogged,
        deploys=True,
        turns=True,
    ),
    "unheard-report": Mutant(
        what="the uploader reports before the store has answered", patch=at_drivers.unheard_report
    ),
    "effects-reversed": Mutant(
        what="a participant carries out effects from right to left", patch=at_drivers.effects_reversed
    ),
    "orders-reversed": Mutant(
        what="a coordinator carries out effects from right to left", patch=at_drivers.orders_reversed
    ),
    "replaced-kept": Mutant(what="the hub keeps the older connection of a session", patch=at_drivers.replaced_kept),
    "store-awaited": Mutant(
        what="the leader waits for ever for a store that hangs",
        patch=at_drivers.store_awaited,
        faults=("store-stuck",),
        world={**_SMALL, "nodes": 2, "coordinators": 1},
    ),
    "timer-kept": Mutant(
        what="the coordinator's timer is not set anew for an earlier instant",
        patch=at_drivers.timer_kept,
    ),
    "timer-unheard": Mutant(
        what="a participant's timer rings, and its machine is not told",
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
        what="the hub does not tell of connections that are lost",
        patch=at_drivers.lost_unsaid,
        faults=("cut-control",),
        world={**_SMALL, **_SLOW, "nodes": 2, "coordinators": 1},
    ),
    "busy-unheard": Mutant(what="the leader ignores watchdogs", patch=at_busy.unheard, blocked=True),
    "busy-needs-connection": Mutant(
        what="a watchdog counts only while its participant is connected", patch=at_busy.needs_connection, blocked=True
    ),
    "busy-newcomer-hurried": Mutant(
        what="a busy newcomer gets no more time to accept its topology", patch=at_busy.newcomer_hurried, blocked=True
    ),
    "busy-for-ever": Mutant(
        what="one word of a watchdog keeps the lease for good", patch=at_busy.for_ever, blocked=True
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
        what="a participant does not count anew from its cut",
        patch=at_policies.never_idle,
        adaptive=True,
    ),
    "impatient": Mutant(
        what="the default policy gives up after three attempts", patch=at_letters.impatient, **_FAILING
    ),
    "pauses-stay-short": Mutant(
        what="pauses between attempts do not grow", patch=at_letters.pauses_stay_short, **_FAILING
    ),
    "retry-overtaken": Mutant(
        what="a failed message is overtaken by later ones of its sender", patch=at_letters.retry_overtaken, **_FAILING
    ),
    "letter-not-kept": Mutant(
        what="a dead letter is reported and not kept", patch=at_letters.letter_not_kept, **_FAILING
    ),
    "letters-stale": Mutant(
        what="an epoch has the dead letters of the epoch before", patch=at_letters.letters_stale, **_FAILING
    ),
    "letters-not-restored": Mutant(
        what="a rollback gives no dead letters back", patch=at_letters.letters_not_restored, **_FAILING
    ),
    "retried-letter-stays": Mutant(
        what="a dead letter is still there after a decision", patch=at_letters.retried_letter_stays, **_FAILING
    ),
    "decision-durable-at-once": Mutant(
        what="a retry or drop is called durable before an epoch has it",
        patch=at_letters.decision_durable_at_once,
        **_FAILING,
    ),
    "decision-unlogged": Mutant(
        what="a drop or resume is not in the log of turns", patch=at_letters.decision_unlogged, **_FAILING, turns=True
    ),
    "failed-step-stays": Mutant(
        what="a retry gets the recorded failure of its step", patch=at_letters.failed_step_stays, **_FAILING
    ),
    "finished-steps-anew": Mutant(
        what="a retry does finished steps again", patch=at_letters.finished_steps_anew, **_FAILING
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
        what="a count of calls stays exact after an agent has left its effect ledger behind",
        patch=at_history.calls_elsewhere_ignored,
        world={"history": True, "own_ledgers": True},
        **_CUT_OFF,
    ),
    **{
        name: Mutant(what=what, patch=patch, blind=False, workload="left-out")
        for name, (what, patch) in at_left_out.BUGS.items()
    },
    **{
        name: Mutant(what=what, patch=patch, blind=False, workload="undo")
        for name, (what, patch) in at_undo.BUGS.items()
    },
    "history-not-replayed": Mutant(
        what="a restart from the log loses the records of its turns",
        patch=at_history.log_not_read,
        recovery=True,
        turns=True,
        world={"history": True},
    ),
    "undone-unmarked": Mutant(
        what="the history takes turns after a cut for part of its epoch",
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
        what="steps are forgotten that a kept epoch brings back",
        patch=at_retention.steps_expire_at_once,
        blind=False,
        recovery=True,
        workload="orders",
        collects=True,
    ),
    "call-asked-again": Mutant(
        what="a turn that runs again sends its requests again", patch=at_calls.asked_again, **_CALLS
    ),
    "call-not-restored": Mutant(what="a rollback gives no open calls back", patch=at_calls.not_restored, **_CALLS),
    "call-unlogged": Mutant(
        what="the log of turns has the request, and not the open call", patch=at_calls.unlogged, **_CALLS, turns=True
    ),
    "answer-in-flight-ignored": Mutant(
        what="an answer that an epoch had on its way does not reach its call",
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
        what="a step takes another turn's result although their objects differ",
        patch=one_turn.objects_equal,
        workload="mixed-unchanged",
    ),
    "strands-go-on": Mutant(
        what="a cancellation reaches only the handler's own task",
        patch=one_turn.strands_go_on,
        workload="mixed-unchanged",
    ),
    "parked-handler-waits": Mutant(
        what="a turn is parked only when its handler ends by itself",
        patch=one_turn.parked_handler_waits,
        workload="mixed-unchanged",
    ),
    "tidying-unknown": Mutant(
        what="a cancelled turn that runs again does not know that it has begun to tidy up",
        patch=one_turn.tidying_unknown,
        workload="mixed-unchanged",
    ),
    "errors-kept": Mutant(
        what="a failed attempt keeps the errors on which nothing rests",
        patch=one_turn.errors_kept,
        workload="mixed-unchanged",
    ),
    "migrated-first": Mutant(
        what="logged turns are replayed on state that was migrated before them",
        patch=at_turns.migrated_first,
        workload="mixed",
    ),
    "unfit-is-damaged": Mutant(
        what="a log that the code does not fit is given up", patch=at_turns.unfit_is_damaged, workload="mixed"
    ),
    "migrations-untried": Mutant(
        what="a host gets shards although its migration raises for all their agents",
        patch=at_elsewhere.migrations_untried,
        workload="mixed",
    ),
    "failover-needs-code": Mutant(
        what="a stand-in refuses agents whose class its host lacks",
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
        what="a host that is being restored takes a read as input",
        patch=at_calls.read_taken_as_input,
        workload="mixed-unchanged",
    ),
    "circle-unseen": Mutant(what="a circle of calls is not found", patch=at_calls.circle_unseen, **_CALLS),
    "reply-early": Mutant(what="a reply leaves before its turn is durable", patch=at_calls.reply_early, **_CALLS),
    "replies-not-restored": Mutant(
        what="a rollback gives no replies back", patch=at_calls.replies_not_restored, **_CALLS
    ),
    "sleeps-unsaved": Mutant(
        what="an agent falls asleep as soon as any epoch has it", patch=at_sleep.sleeps_unsaved, **_SLEEP
    ),
    "put-away-in-tool": Mutant(
        what="a turn is put away inside any step", patch=at_waiting.put_away_in_tool, **_WAITERS
    ),
    "answer-overslept": Mutant(
        what="nobody looks for answers that were given after the epoch", patch=at_waiting.answer_overslept, **_WAITERS
    ),
    "answer-stays-closed": Mutant(
        what="a sleeping question's entry is not opened again for its answer",
        patch=at_waiting.answer_stays_closed,
        **_WAITERS,
    ),
    "wait-without-end": Mutant(
        what="the record does not say when a wait ends", patch=at_waiting.wait_without_end, **_WAITERS
    ),
    "wakes-without-journal": Mutant(
        what="a sleeping turn gets only its message back", patch=at_waiting.wakes_without_journal, **_WAITERS
    ),
    "answer-before-journal": Mutant(
        what="a call's answer is taken while the journal is still in the store",
        patch=at_waiting.answer_before_journal,
        **_WAITERS,
    ),
    "mailbox-not-joined": Mutant(
        what="a cut does not count the stored messages of an agent that wakes",
        patch=at_waiting.mailbox_not_joined,
        **_WAITERS,
    ),
    "old-question-listed": Mutant(
        what="a file's index counts although a newer file has the agent",
        patch=at_waiting.old_question_listed,
        **_WAITERS,
    ),
    "schedule-stays": Mutant(
        what="an agent that comes back keeps the schedules of older code", patch=at_schedules.schedule_stays, **_ROTA
    ),
    "filed-schedule-stays": Mutant(
        what="agents in sleeper files are not woken for new schedules", patch=at_schedules.filed_schedule_stays, **_ROTA
    ),
    "oversleeps": Mutant(what="no timer wakes an agent", patch=at_sleep.oversleeps, **_SLEEP, world=_SLOW),
    "wakes-without-timers": Mutant(
        what="an agent gets only its state back", patch=at_sleep.wakes_without_timers, **_SLEEP
    ),
    "asleep-with-mail": Mutant(
        what="a restore leaves agents asleep that have messages", patch=at_sleep.asleep_with_mail, **_SLEEP
    ),
    "sleeper-stays": Mutant(
        what="epochs keep a sleeping agent that is forgotten, or whose shard has left",
        patch=at_sleep.sleeper_stays,
        **_SLEEP,
    ),
    "filed-without-tombstone": Mutant(
        what="nothing hides the filed record of a forgotten agent", patch=at_sleep.filed_without_tombstone, **_SLEEP
    ),
    "file-drops-tombstones": Mutant(
        what="a sleeper file gets no tombstones", patch=at_sleep.file_drops_tombstones, **_SLEEP
    ),
    "filed-oversleeps": Mutant(
        what="only one timer of a page wakes its agent", patch=at_sleep.filed_oversleeps, **_SLEEP
    ),
    "files-keep-shards": Mutant(
        what="a host keeps the filed agents of shards that have left", patch=at_sleep.files_keep_shards, **_SLEEP
    ),
    "collects-filed": Mutant(
        what="the collector deletes what filed records name", patch=at_sleep.collects_filed, **_SLEEP, collects=True
    ),
    "forget-unlogged": Mutant(
        what="the log of turns does not say that an agent is forgotten",
        patch=at_sleep.forget_unlogged,
        **_SLEEP,
        turns=True,
    ),
    "forget-drops-mail": Mutant(
        what="messages behind the last turn go with the agent", patch=at_sleep.forget_drops_mail, **_SLEEP
    ),
    "forget-keeps-own": Mutant(
        what="a forgotten agent's messages to itself begin a new one", patch=at_sleep.forget_keeps_own, **_SLEEP
    ),
    "begins-with-old-ids": Mutant(
        what="the next agent of a name has the message ids of the forgotten one",
        patch=at_sleep.begins_with_old_ids,
        **_SLEEP,
    ),
    "shard-works-on": Mutant(what="agents of released shards go on", patch=at_shards.works_on, **_SHARDS),
    "shard-not-drained": Mutant(
        what="shards leave while messages still reach them", patch=at_shards.not_drained, **_SHARDS
    ),
    "shard-sent-by-both": Mutant(
        what="both hosts send the waiting messages of a shard", patch=at_shards.sent_by_both, **_SHARDS
    ),
    "shard-unlogged": Mutant(
        what="the log of turns does not say which shards are here", patch=at_shards.unlogged, **_SHARDS, turns=True
    ),
    "shard-never-released": Mutant(
        what="a host that joins gets no shards", patch=at_shards.never_released, **_SHARDS, world=_SLOW
    ),
    "older-copy-unnoticed": Mutant(
        what="an older copy of a participant's disk is taken for the disk",
        patch=at_outside.older_copy_unnoticed,
        recovery=True,
        workload="orders",
        world={"losses": True},
        faults=tuple(Fault(kind="disk-lost", at_ns=n * SECOND, for_ns=200 * MS, who=f"p{n}", rate=1) for n in (1, 2)),
    ),
    "begins-without-doubt": Mutant(
        what="an agent that begins again beside another effect ledger repeats its steps",
        patch=at_shards.begins_without_doubt,
        **_SHARDS,
        elsewhere=True,
    ),
    "begins-without-undone": Mutant(
        what="an agent that begins again does not learn what its undone turns did",
        patch=at_shards.begins_without_undone,
        **_SHARDS,
    ),
    "lease-never-ends": Mutant(
        what="a host that is cut off goes on with its steps", patch=at_leases.never_ends, **_CUT_OFF
    ),
    "fence-unseen": Mutant(what="a store with a later fence renews a lease", patch=at_leases.fence_unseen, **_CUT_OFF),
    "always-lenient": Mutant(
        what="steps go on without leader and store, although others take over",
        patch=at_leases.always_lenient,
        **_CUT_OFF,
    ),
    "lease-not-outwaited": Mutant(
        what="a new host does not wait for the old one's lease", patch=at_leases.not_outwaited, **_CUT_OFF
    ),
    "vouched-for-ever": Mutant(
        what="the leader's word to a host that clients reach never runs out",
        patch=at_leases.vouched_for_ever,
        **_STRAIGHT,
    ),
    "old-read-counts": Mutant(
        what="a read of the fence confirms requests that came after it", patch=at_leases.old_read_counts, **_STRAIGHT
    ),
    "repeated-under-new-token": Mutant(
        what="a client makes a new token for each attempt",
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
        what="a view takes a participant that gives no answer for one that has nothing",
        patch=at_api.silent_unnamed,
        faults=(Fault(kind="pause", at_ns=SECOND, for_ns=3 * SECOND, who="p2"),),
        world={**_SMALL, **_API, "nodes": 2, "lease_ns": 1500 * MS},
        **_CALLS,
    ),
    "caught-error-forgotten": Mutant(
        what="a step whose error was caught is tried anew when the turn runs again",
        patch=at_same_way.errors_forgotten,
        **_SAME_WAY,
    ),
    "ends-as-they-come": Mutant(
        what="a turn that runs again gets recorded ends in any order", patch=at_same_way.ends_as_they_come, **_SAME_WAY
    ),
    "matched-by-number": Mutant(
        what="a step is known by its name and its number alone", patch=at_same_way.matched_by_number, **_SAME_WAY
    ),
    "guessed-place-kept": Mutant(
        what="a step that is given up keeps the place of another",
        patch=at_same_way.guessed_place_kept,
        blind=False,
        workload="sooner",
    ),
    "any-pause-ends": Mutant(
        what="a pause that has lost its race ends while another lane is behind",
        patch=at_same_way.any_pause_ends,
        blind=False,
        workload="sooner",
    ),
    "lanes-unnamed": Mutant(what="`ctx.lane` has no effect", patch=at_same_way.lanes_unnamed, **_SAME_WAY),
    "code-version-ignored": Mutant(
        what="changed code may skip the steps of a failed attempt", patch=at_same_way.code_version_ignored, **_SAME_WAY
    ),
    "left-over-ignored": Mutant(
        what="a new step is done although an old one is left over", patch=at_same_way.left_over_ignored, **_SAME_WAY
    ),
    "question-keeps-token": Mutant(
        what="an open question with another text keeps its token", patch=at_same_way.question_keeps_token, **_SAME_WAY
    ),
    "new-prompt-diverges": Mutant(
        what="a repeatable step with other arguments parks its turn", patch=at_same_way.new_prompt_diverges, **_SAME_WAY
    ),
    "time-read-anew": Mutant(
        what="`ctx.now` looks at the clock in each run", patch=at_same_way.time_read_anew, **_SAME_WAY
    ),
    "chance-by-attempt": Mutant(
        what="each attempt has other random numbers and UUIDs", patch=at_same_way.chance_by_attempt, **_SAME_WAY
    ),
    "variables-passed-on": Mutant(
        what="context variables of a handler reach later turns", patch=at_same_way.variables_passed_on, **_SAME_WAY
    ),
    "commit-keeps-ids": Mutant(
        what="the turn after a commit has the ids of the one before", patch=at_long_turns.ids_as_before, **_LONG_TURNS
    ),
    "commit-not-counted": Mutant(
        what="a replay of the log does not count a commit", patch=at_long_turns.count_not_replayed, **_LONG_TURNS
    ),
    "lanes-count-on": Mutant(
        what="lanes do not count from 0 again after a commit", patch=at_long_turns.lanes_count_on, **_LONG_TURNS
    ),
    "held-list-dropped": Mutant(
        what="a list that is held across a commit is no state any more",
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
        what="the steps inside a step have other tokens in each run",
        patch=at_long_turns.inner_steps_anew,
        **_LONG_TURNS,
    ),
    "order-not-replayed": Mutant(
        what="after a crash, orders to cancel do not enter again", patch=at_cancels.order_not_replayed, **_CANCELS
    ),
    "order-hits-what-runs": Mutant(
        what="an order to cancel hits whatever turn is current when it enters",
        patch=at_cancels.order_hits_what_runs,
        **_CANCELS,
    ),
    "turns-before-orders": Mutant(
        what="after a rollback, turns begin before the orders to cancel have entered again",
        patch=at_cancels.turns_before_orders,
        **_CANCELS,
    ),
    "mark-not-restored": Mutant(
        what="an epoch forgets which messages are cancelled", patch=at_cancels.mark_not_restored, **_CANCELS
    ),
    "nothing-held-back": Mutant(
        what="a cancelled turn that runs again begins new steps", patch=at_cancels.nothing_held_back, **_CANCELS
    ),
    "never-tidied-up": Mutant(
        what="a cancelled turn that does not run gets no chance to tidy up",
        patch=at_cancels.never_tidied_up,
        **_CANCELS,
    ),
    "calls-go-on": Mutant(
        what="the calls of a cancelled turn are not cancelled", patch=at_cancels.calls_go_on, **_CANCELS
    ),
    "questions-stay": Mutant(
        what="the questions of a cancelled turn stay open", patch=at_cancels.questions_stay, **_CANCELS
    ),
    "no-catching-up": Mutant(
        what="a turn is cancelled before its sub-agents have come as far as they had",
        patch=at_cancels.no_catching_up,
        **_SUB_AGENTS,
    ),
    "ended-step-hides-its-steps": Mutant(
        what="a step whose end a cancelled turn never sees does not catch up",
        patch=at_cancels.ended_step_hides_its_steps,
        **_SUB_AGENTS,
    ),
    "released-step-hides-its-steps": Mutant(
        what="nothing leads through a released step to those inside it",
        patch=at_cancels.released_step_hides_its_steps,
        **_SUB_AGENTS,
    ),
    "steps-begin-beside-the-tidying": Mutant(
        what="a tool begins to take steps after its turn was cancelled",
        patch=at_cancels.steps_begin_beside_the_tidying,
        **_SUB_AGENTS,
    ),
    "steps-outrun-the-cancellation": Mutant(
        what="a step makes new calls while the cancellation is on its way to it",
        patch=at_cancels.steps_outrun_the_cancellation,
        **_SUB_AGENTS,
    ),
    "parking-cuts-tools-off": Mutant(
        what="a step in doubt parks its turn in the middle of another tool",
        patch=at_cancels.parking_cuts_tools_off,
        **_SUB_AGENTS,
    ),
    "new-token-loses-record": Mutant(
        what="a run whose configuration has changed pays again",
        patch=at_same_way.new_token_loses_record,
        **_ANY_ORDER,
    ),
    "settings-ignored": Mutant(
        what="a run takes the record of another system prompt without a deploy",
        patch=at_same_way.settings_ignored,
        **_ANY_ORDER,
    ),
    "new-call-dismisses-record": Mutant(
        what="a reworded request pays again after another was declared new",
        patch=at_same_way.new_call_dismisses_record,
        **_ANY_ORDER,
    ),
    "retry-keeps-rejected-state": Mutant(
        what="a retried call starts from the state that its rejection committed",
        patch=at_same_way.retry_keeps_rejected_state,
        blind=False,
        workload="token-retries",
    ),
    "retry-point-not-saved": Mutant(
        what="a rejected call cannot be retried",
        patch=at_same_way.retry_point_not_saved,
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
        patch=at_same_way.borrows_without_decision,
        **_ANY_ORDER,
    ),
    "known-by-place": Mutant(
        what="a request takes the record of another input", patch=at_same_way.known_by_place, **_ANY_ORDER
    ),
    "known-by-input-alone": Mutant(
        what="a reworded request is new, although a payment rests on it",
        patch=at_same_way.known_by_input_alone,
        **_ANY_ORDER,
    ),
    "new-after-a-move": Mutant(
        what="a request that is reordered and reworded pays again",
        patch=at_same_way.new_after_a_move,
        **_ANY_ORDER,
    ),
    "replaced-records-count": Mutant(
        what="a reworded request takes a record that was replaced",
        patch=at_same_way.replaced_records_count,
        **_ANY_ORDER,
    ),
    "model-runs-on": Mutant(
        what="a repeatable step whose wait is cancelled is not stopped", patch=at_cancels.model_runs_on, **_CANCELS
    ),
    "stand-in-not-awaited": Mutant(
        what="a rollback gives a lost host up while another goes on from its log",
        patch=at_stand_ins.not_awaited,
        **_FLEET,
    ),
    "log-never-read": Mutant(
        what="no host goes on from the log of a lost one", patch=at_stand_ins.never_ordered, **_FLEET
    ),
    "log-not-begun": Mutant(
        what="a worker that is lost before its log has begun costs a rollback",
        patch=at_stand_ins.log_not_begun,
        **_ONE_URL,
    ),
    "log-begun-twice": Mutant(
        what="a stand-in begins a log anew that has turns", patch=at_stand_ins.log_begun_twice, **_ONE_URL
    ),
    "writer-unchecked": Mutant(
        what="a host that was replaced takes a refused commit for made",
        patch=at_stand_ins.writer_unchecked,
        faults=at_stand_ins.CUT_OFF,
        **_FLEET,
    ),
    "broken-commit-believed": Mutant(
        what="a commit whose connection has broken is not sent again",
        patch=at_stand_ins.broken_commit_believed,
        faults=at_stand_ins.BREAKS,
        **_FLEET,
    ),
    "other-row-ignored": Mutant(
        what="a claim counts although the database has an earlier one",
        patch=at_stand_ins.other_row_ignored,
        faults=at_stand_ins.RESTORES,
        **_FLEET,
    ),
    "fence-raised-early": Mutant(
        what="the first host that gets its restore order raises the fence of steps",
        patch=at_stand_ins.fence_raised_early,
        faults=at_stand_ins.RESTORES,
        **_FLEET,
    ),
    "arrival-forgotten": Mutant(
        what="a host that vanishes just when it gets agents costs a rollback",
        patch=at_stand_ins.arrival_forgotten,
        **_FLEET,
    ),
    "gap-unmarked": Mutant(
        what="`recover` opens no gap, although the database has lost steps",
        patch=at_disasters.gap_unmarked,
        faults=at_disasters.STEPS_LOST,
        **_FLEET,
    ),
    "recover-goes-back": Mutant(
        what="`recover` gives up logs that are whole",
        patch=at_disasters.logs_given_up,
        faults=at_disasters.WHOLE,
        **_FLEET,
    ),
    "row-lease-unchecked": Mutant(
        what="the database takes the write of a leader that was replaced", patch=at_election.lease_unchecked, **_ONE_URL
    ),
    "row-beat-unchecked": Mutant(
        what="a write of the ledger that is sent again counts again", patch=at_election.beat_unchecked, **_ONE_URL
    ),
    "row-refusal-believed": Mutant(
        what="a write of the ledger that was refused counts as confirmed",
        patch=at_election.refusal_believed,
        **_ONE_URL,
    ),
    "row-never-lapses": Mutant(
        what="a leader whose statement hangs goes on leading", patch=at_election.never_lapses, **_ONE_URL
    ),
    "row-taken-early": Mutant(
        what="a follower waits for half of the leader's lease", patch=at_election.taken_early, **_ONE_URL
    ),
    "row-gap-ignored": Mutant(
        what="a follower that was away skips the deleted entries", patch=at_election.gap_ignored, **_ONE_URL
    ),
    "rows-kept": Mutant(what="a dump of the ledger deletes no entries", patch=at_election.rows_kept, **_ONE_URL),
    "stays-with-leader": Mutant(
        what="a worker never turns to a second leader", patch=at_election.stays_with_leader, **_ONE_URL
    ),
    "outage-unseen": Mutant(
        what="a database that was away costs the leader's worker its agents",
        patch=at_stand_ins.outage_unseen,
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
        what="a leader that no other worker reaches keeps the lease", patch=at_election.never_stands_back, **_ONE_URL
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
        what="a held message is handled in part once the rollout is undone",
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
    "restored-outputs-leave": Mutant(
        what="outputs that come from an epoch do not wait for the rule", patch=at_rules.restored_outputs_leave, **_RULES
    ),
    "unknown-counts-as-held": Mutant(
        what="a rule that raises has held", patch=at_rules.unknown_counts_as_held, **_RULES
    ),
    "newcomer-not-told": Mutant(
        what="who registers is not told that a rule holds outputs", patch=at_rules.newcomer_not_told, **_RULES
    ),
}
"""All mutants by name, in the order of the table in ``simulations/mutants/README.md``."""


def no_mutant(name: str) -> str:
    """The sentence for a mutant that there is not, with similar names."""
    from difflib import get_close_matches

    near = ", ".join(get_close_matches(name, MUTANTS, n=3, cutoff=0.0))
    return (
        f"there is no mutant {name!r}; there are {len(MUTANTS)}, of which the closest are {near}; "
        "`cleancut simulate mutants` lists them all"
    )
