"""Options and faults: together with the code they determine a run. A replay file holds both.

A seed draws them (`simulations.faults.swarm`). To shrink a failure they are changed one by one.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, Literal

import msgspec

from participant.snapshots.packing import PIECE_BYTES
from protocol.errors import ConfigError
from protocol.limits import (
    CHANNEL_REORDER_BYTES,
    CHANNEL_RESEND_NS,
    CHANNEL_RESEND_NS_MAX,
    CHANNEL_WINDOW_BYTES,
    FRAME_TARGET_BYTES,
    PACK_TARGET_BYTES,
    PARKED_FRAMES_BYTES_MAX,
    SEGMENT_TARGET_BYTES,
)
from protocol.settings import decode_text
from simulations.world.event_queue import MS, SECOND

if TYPE_CHECKING:
    from collections.abc import Sequence


def describe_options(options: Options) -> str:
    """All of them in one line."""
    fields = msgspec.to_builtins(options)
    return "options: " + " ".join(
        f"{name}={value}" for name, value in fields.items() if value not in ("", []) and name != "runtimes"
    )


def describe_fault(fault: Any) -> str:  # noqa: ANN401 - a Fault, imported late
    """In one line."""
    details = {name: value for name, value in msgspec.to_builtins(fault).items() if name not in {"kind", "at_ns"}}
    return f"{fault.at_ns / 1e6:10.3f} ms {fault.kind} " + " ".join(
        f"{name}={value}" for name, value in details.items()
    )


FORMAT: Final = 1
FOLLOWER: Final = "a follower"
"""As `Fault.who`: the first worker that does not lead."""
LEADER: Final = "leader"
"""As `Fault.who`, with `Options.one_url`: the participant that leads when the fault begins."""
TOPOLOGIES: Final = ("mesh", "ring", "line", "star", "random", "one-way", "isolated")
"""``one-way``: not strongly connected, with a member that only sends and one that only receives; ``isolated``: a mesh, and a
member without any channel."""
WORKLOADS: Final = ("bank", "ring", "pipeline", "conversation", "growth", "hot-spot")
ASKED_FOR: Final = (
    "same-way",
    "long-turns",
    "cancels",
    "sub-agents",
    "any-order",
    "token-retries",
    "sooner",
    "mixed",
    "mixed-unchanged",
    "fleet",
    "one-url",
    "rules",
    "rota",
    "waiters",
    "undo",
    "left-out",
    "routine",
)
"""Workloads that no seed draws by itself. They draw their own worlds."""
RECOVERING_WORKLOADS: Final = (*WORKLOADS, "orders", "failing", "calls", "customers", "guests", *ASKED_FOR)
"""All workloads, also those that need recovery."""
FEATURES: Final = (
    *("trees", "inner", "queues", "threads", "objects", "bills", "doubts", "outages", "limits", "commits", "failures"),
    *("cancels", "tidy-commits", "tidy-questions", "timers", "reads", "task-factory", "on-demand", "audits"),
    "background",
)
"""What the handlers and users of the workload `mixed` may do."""
CHANGES: Final = ("version", "function", "step", "kind", "broken", "taken-back")
"""What new code may bring there: a raised ``state_version``, another name for a step's function or for a step, a new kind,
a migration that raises, or a raised ``state_version`` whose deploy is taken back after a moment."""
ADDITIONS: Final = ("kind", "handler", "message-field", "state-field", "state-version")
"""What the new release may add in the workload `routine`."""


LIMITS: Final = (
    "frame_bytes",
    "window_bytes",
    "reorder_bytes",
    "parked_bytes",
    "resend_ns",
    "resend_ns_max",
    "segment_bytes",
    "piece_bytes",
    "pack_bytes",
    "recording_bytes_max",
)
"""Sizes and times of the product that the swarm sets to extreme values."""
PATIENT_NS: Final = 3600 * SECOND
"""A takeover after this long never happens within a run."""
LENGTH_MAX_NS: Final = 24 * 3600 * SECOND
BOUNDS: Final[dict[str, tuple[int, int]]] = {
    "seed": (-(2**63), 2**63 - 1),
    "nodes": (2, 1_000),
    "coordinators": (1, 9),
    "latency_ns": (1, LENGTH_MAX_NS),
    "jitter_ns": (1, LENGTH_MAX_NS),
    "store_ns": (1, LENGTH_MAX_NS),
    "turn_ns": (1, SECOND),
    "slice_steps": (1, 1_000_000),
    "tick_ns": (1, LENGTH_MAX_NS),
    "burst": (0, 100_000),
    "interval_ns": (MS, LENGTH_MAX_NS),
    "pause_ns": (0, LENGTH_MAX_NS),
    "deadline_ns": (MS, LENGTH_MAX_NS),
    "max_concurrent": (1, 64),
    "recording_bytes_max": (1, 1 << 40),
    "frame_bytes": (1, 1 << 20),
    "window_bytes": (1, 1 << 40),
    "reorder_bytes": (1, 1 << 40),
    "parked_bytes": (1, 1 << 40),
    "resend_ns": (MS, LENGTH_MAX_NS),
    "resend_ns_max": (MS, LENGTH_MAX_NS),
    "segment_bytes": (1, 1 << 20),
    "piece_bytes": (1, 1 << 20),
    "pack_bytes": (1, PACK_TARGET_BYTES),
    "lease_ns": (MS, LENGTH_MAX_NS),
    "takeover_ns": (0, LENGTH_MAX_NS),
    "spares": (0, 100),
    "faults_ns": (1, LENGTH_MAX_NS),
    "change_ns": (0, LENGTH_MAX_NS),
    "steps_max": (1, 10**12),
}
"""Least and greatest value of each number, in files and on the command line."""


class Options(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """One world. Durations in nanoseconds."""

    seed: int
    nodes: int = 4
    """Participants."""
    coordinators: int = 3
    workload: str = "bank"
    topology: str = "mesh"
    broker: bool = False
    """Frames cross a broker (may repeat and overtake) instead of streams."""
    latency_ns: int = MS
    """Least time of a frame on its way."""
    jitter_ns: int = 3 * MS
    store_ns: int = 5 * MS
    """Typical time of one operation of the object store."""
    turn_ns: int = 20_000
    """Virtual time that a look at the clock takes while turns run: what a turn costs."""
    slice_steps: int = 4
    """Small steps of encoding in a row. With a lower number more turns run in the middle of encoding."""
    tick_ns: int = 60 * MS
    """Time between two actions of an agent."""
    burst: int = 3
    """Messages of one action."""
    interval_ns: int = SECOND
    """Between epochs."""
    pause_ns: int = 0
    deadline_ns: int = 4 * SECOND
    max_concurrent: int = 1
    recording_bytes_max: int = 1 << 20
    frame_bytes: int = FRAME_TARGET_BYTES
    window_bytes: int = CHANNEL_WINDOW_BYTES
    reorder_bytes: int = CHANNEL_REORDER_BYTES
    parked_bytes: int = PARKED_FRAMES_BYTES_MAX
    resend_ns: int = CHANNEL_RESEND_NS
    resend_ns_max: int = CHANNEL_RESEND_NS_MAX
    segment_bytes: int = SEGMENT_TARGET_BYTES
    piece_bytes: int = PIECE_BYTES
    pack_bytes: int = PACK_TARGET_BYTES
    """Sizes and times of channels and of stored objects: as in production, or extreme. A pack is finished as soon as it has its size."""
    lease_ns: int = 3 * SECOND
    faults_ns: int = 20 * SECOND
    """Length of the phase with faults."""
    steps_max: int = 2_000_000
    disk: bool = False
    """The store is the product's filesystem store on a disk that may fail."""
    bucket: bool = False
    """The store is read as a bucket is (`protocol.ports.Distant`), but one request after the other."""
    straight: bool = False
    """Has no effect. Stored replay files have it."""
    api: bool = False
    """Coordinators and hosts serve the HTTP API, to customers and an onlooker (`simulations.cluster.api`). Hosts need `listens`."""
    sealed: bool = False
    """Each participant has a key of its own, and frames are encrypted."""
    reader: bool = False
    """After the run, a log is read while it is written (`simulations.components.edges.log_reader`)."""
    transports: bool = False
    """After the run, the product's transports carry frames: MQTT with `broker`, else WebSocket (`simulations.components.edges.transports`)."""
    deep: bool = True
    """Every fourth manifest is also judged by the product's own `verify`: down to the chunks; False: without them."""
    recovery: bool = False
    """A participant that is lost comes back with a rollback; else with fresh agents, and the others go on without it."""
    by_hand: bool = False
    """With `recovery`: the policy is manual, and an operator asks for each rollback."""
    turns: bool = False
    """With `recovery`: turns are logged, and a participant that crashes continues from its log."""
    listens: bool = False
    """Participants have addresses that coordinators can ask whether their process is still there."""
    runtimes: bool = False
    """Has no effect, since the drivers always run. Stored replay files have it."""
    elsewhere: bool = False
    """With `recovery`: an operator moves, renames and gives up agents, and participants come and go for good (`simulations.faults.operators.operator`)."""
    takeover_ns: int = 0
    """With `elsewhere`: participants take the agents of one that stays away for this long; 0: they take none. With `PATIENT_NS` agents move
    only if an operator says so, and a lost host has to come back."""
    spares: int = 0
    """With `elsewhere`: further participants without agents, which an operator starts."""
    settled: bool = False
    """With `orders`: a resolver cannot always tell what became of a step, and an operator decides."""
    losses: bool = False
    """With `orders`: participants lose their disks whole, and customers come who give no token."""
    deploys: bool = False
    """With recovery: participants leave in order, and their agents are kept."""
    policy: Literal["periodic", "event", "adaptive"] = "periodic"
    """When the leader starts epochs."""
    collects: bool = False
    """The collector runs often, and keeps two or three epochs."""
    history: bool = False
    """The cluster keeps a history of turns."""
    history_refused: bool = False
    """With `history`: the store refuses each of its objects, also in the healed world."""
    offline: bool = False
    """At the end an operator's tools work on a copy of the store (I57)."""
    refusals: bool = False
    """Each refusal that an operator gets must be a listed one, and its condition must hold (I56)."""
    checkpoint_bytes: int = 0
    """With `turns`: the participants' ``own_checkpoints``."""
    markers: Literal["all", "in-use", "mixed"] = "all"
    """Which channels get a marker at the cut. ``mixed``: some processes mark all."""
    features: list[str] = msgspec.field(default_factory=list)
    """With `mixed`: some of `FEATURES`."""
    change: str = ""
    """With `mixed`: one of `CHANGES`; "": the code stays the same."""
    change_ns: int = 0
    """Processes that start from then on have the new code."""
    additions: list[str] = msgspec.field(default_factory=list)
    """With `routine`: some of `ADDITIONS`."""
    namesake: bool = False
    """With `orders`: when the run is over, another cluster of the same name has orders charged at the same bank."""
    refuse: bool = False
    """With `recovery`: if the newest epoch is damaged, a rollback does not go further back by itself. An operator has to name an epoch."""
    leases: bool = False
    """With `recovery`: steps wait for effect leases, as in production. Stored runs without them keep their order of events."""
    own_ledgers: bool = False
    """With `orders` and `elsewhere`: each participant has an effect ledger on its own disk, in place of one for all."""
    database: bool = False
    """With `elsewhere` and `deploys`: all logs are in one database, and hosts stand in for lost ones (`simulations.cluster.fleet`)."""
    one_url: bool = False
    """With `database`: the ledger is there, too, and each participant has a coordinator (`simulations.cluster.one_url`)."""
    brisk: bool = False
    """With `database`: the leader has the rules of a ledger that is in that database, too (`Leader`'s ``in_database``)."""
    mutant: str = ""
    """A planted bug (`simulations.mutants.catalog`), for judging the harness."""


class Fault(msgspec.Struct, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """One fault: what, when, for how long, whom it hits."""

    kind: str
    at_ns: int = 0
    for_ns: int = 0
    who: str = ""
    """A participant or coordinator; "" for what hits everybody."""
    other: str = ""
    """The other end of a channel."""
    rate: int = 0
    """Chances in 1,000, where the fault is a likelihood."""
    point: str = ""
    """For faults at a point of the protocol: its name."""
    nth: int = 1
    """At which passing of the point."""


class UserTest(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """The users' test that has the agents of a run."""

    test: str
    """``file::test`` as pytest names it, from the folder above the one that holds the replay file; "" if it was no test."""
    command: str = ""
    """The command that was run, if it was not pytest."""
    call: int = 1
    """Which call of `simulate` in the test, from 1."""
    left_out: list[int] = msgspec.field(default_factory=list)
    """`start` messages that are not given to the agents, by number from 0."""
    code: str = ""
    """Digest of the test's file."""


class Run(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """A replay file."""

    format: int = FORMAT
    options: Options
    faults: list[Fault]
    invariant: str = ""
    """The invariant that it broke when it was stored; "" for a run that must pass."""
    note: str = ""
    """For people: the bug that it found."""
    build: str = ""
    """Digest of the code that stored it (`simulations.build`); "" if it does not matter."""
    digest: str = ""
    """Digest over the run's events when it was stored; "" if it does not matter."""
    user: UserTest | None = None
    """The users' test with the agents; None: the workload has them."""


class _Head(msgspec.Struct):
    format: int


def encode_run(run: Run) -> bytes:
    """As it is stored."""
    return msgspec.json.format(msgspec.json.encode(run), indent=1) + b"\n"


def decode_run(data: bytes) -> Run:
    """From a file.

    Raises:
        ValueError: Not a replay file of this format, or its options are impossible.
    """
    try:
        data = decode_text("its text", data).encode()
        # Read first, so that the message for a later format names the format, and not some strange field.
        found = msgspec.json.decode(data, type=_Head).format
        if found != FORMAT:
            raise ValueError(f"replay file of format {found}; this build reads {FORMAT}")
        run = msgspec.json.decode(data, type=Run)
    except (msgspec.MsgspecError, ConfigError, RecursionError) as error:
        raise ValueError(f"not a replay file: {error}") from None
    check_run(run)
    return run


def check_run(run: Run) -> None:
    """Check the options and faults of a run.

    Raises:
        ValueError: A value is out of its bounds, or names nothing.
    """
    from simulations.faults.injection import KINDS
    from simulations.faults.operators.asking import ENTRY_POINTS
    from simulations.faults.points import OUTSIDE_POINTS, POINTS, RECOVERY_POINTS, SEALED_POINTS, TURN_POINTS
    from simulations.mutants.catalog import MUTANTS

    options = run.options
    workloads = (*RECOVERING_WORKLOADS, "user") if run.user is not None else RECOVERING_WORKLOADS
    _known("workload", options.workload, workloads)
    _known("topology", options.topology, TOPOLOGIES)
    _known("change", options.change, ("", *CHANGES))
    for feature in options.features:
        _known("feature", feature, FEATURES)
    for addition in options.additions:
        _known("addition", addition, ADDITIONS)
    _known("mutant", options.mutant, ("", *MUTANTS))
    for name, (low, high) in BOUNDS.items():
        _between(name, getattr(options, name), low, high)
    for index, fault in enumerate(run.faults):
        what = f"fault {index + 1}"
        _known(f"kind of {what}", fault.kind, tuple(KINDS))
        if fault.point or fault.kind == "crash-at":
            points = (*POINTS, *SEALED_POINTS, *RECOVERY_POINTS, *OUTSIDE_POINTS, *TURN_POINTS)
            _known(f"point of {what}", fault.point, (*points, *ENTRY_POINTS) if fault.kind == "ask" else points)
        for name in ("at_ns", "for_ns"):
            _between(f"{name} of {what}", getattr(fault, name), 0, LENGTH_MAX_NS)
        _between(f"rate of {what}", fault.rate, 0, 1_000_000)
        _between(f"nth of {what}", fault.nth, 1, 1_000_000_000)
        for who in (fault.who, fault.other):
            number = who[1:]
            if who[:1] in {"p", "c"} and number.isdecimal():
                most = options.nodes + options.spares if who[0] == "p" else options.coordinators
                if not 1 <= int(number[:9]) <= most:
                    raise ValueError(f"{what} hits {who}, which this world does not have")


def _known(what: str, given: str, known: Sequence[str]) -> None:
    if given not in known:
        raise ValueError(f"{what}: there is no {given[:80]!r}; there are {', '.join(filter(None, known))}")


def _between(what: str, given: int, low: int, high: int) -> None:
    if not low <= given <= high:
        raise ValueError(f"{what} is {given if abs(given) < 10**30 else 'a huge number'}; it has to be {low} to {high}")
