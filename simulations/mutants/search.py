"""Searches for a seed at which a planted bug is caught, and keeps the table of these seeds.

The table is in ``simulations/mutants/README.md``. A search begins at the seed that the table has, so it usually takes one run. A change of
the product may shift the events of that seed. Then the search goes on from seed 0.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, NamedTuple

from simulations.mutants.history import BUGS as HISTORY_BUGS
from simulations.mutants.offline import BUGS as OFFLINE_BUGS
from simulations.mutants.planted import MUTANTS
from simulations.run import run
from simulations.sweeps.seeds import drawn, run_seed

if TYPE_CHECKING:
    from collections.abc import Mapping

HEAD: Final = "| planted bug | what | caught at seed | by |\n| --- | --- | --- | --- |"
TABLE: Final = re.compile(r"(?<=<!-- mutants: begin -->).*(?=<!-- mutants: end -->)", re.DOTALL)
_ROW: Final = re.compile(r"^\| `(.+?)` \| .* \| (\d+) \| (.+) \|$", re.MULTILINE)


class Caught(NamedTuple):
    """Where a planted bug is caught."""

    seed: int
    by: str
    """The invariant."""


def search(name: str, first: int, seeds: int) -> Caught | None:
    """Run seed `first`, then those from 0 on, until an oracle that is there for this bug catches it; None: not within so many."""
    wanted = MEANT_FOR.get(name, "").split()
    for seed in [first, *(seed for seed in range(seeds) if seed != first)][:seeds]:
        outcome = run_seed(seed, name)
        if not outcome.ok and (outcome.invariant in wanted or not wanted) and _passes_without(name, seed):
            return Caught(seed, outcome.invariant)
    return None


def _passes_without(name: str, seed: int) -> bool:
    """Whether the bug is what fails the run. No sweep runs a world that was made for one bug, so it might fail by itself."""
    if MUTANTS[name].faults is None and not MUTANTS[name].world and not MUTANTS[name].cut_off:
        return True
    what = drawn(seed, name)
    what.options.mutant = ""
    return run(what).ok


def row(name: str, caught: Caught | None) -> str:
    """One line of the table."""
    seed, by = caught or ("never", "")
    return f"| `{name}` | {MUTANTS[name].what} | {seed} | {by} |"


def read_table(page: str) -> dict[str, Caught]:
    """The planted bugs that the table of a page has as caught."""
    rows = _ROW.findall("".join(TABLE.findall(page)))
    return {name: Caught(int(seed), by) for name, seed, by in rows}


def with_table(page: str, found: Mapping[str, Caught | None]) -> str:
    """The page with these rows in its table. The other rows stay."""
    known = {**read_table(page), **found}
    rows = "\n".join(row(name, known[name]) for name in MUTANTS if name in known)
    return TABLE.sub(lambda _: f"\n\n{HEAD}\n{rows}\n\n", page)


MEANT_FOR: Final = {
    "late-marker": "I1 I2 I3 I4",
    "late-marker-seen": "P1",
    "always-idle": "I1 I60",
    "deferred-never-sent": "I1 I2",
    "idle-is-empty": "I1",
    "idle-too-early": "I60",
    "deferred-overwritten": "I1 I2",
    "deferred-unlogged": "I31",
    "no-fifo": "I6",
    "repeats": "I6",
    "early-ack": "L2",
    "no-resend": "I6 L1 L2 L3",
    "old-session": "I1 I2 I4 I6",
    "early-report": "I1",
    "stale-marker": "I1",
    "newest-only": "I1",
    "wrong-message": "I1 I5",
    "live-state": "I26 I5",
    "mailbox-forgotten": "I26",
    "unrouted-forgotten": "I1",
    "channel-dropped": "I1 I12",
    "snapshot-before-packs": "I12",
    "no-file-sync": "I12",
    "no-folder-sync": "I12",
    "sync-again": "I12",
    "folder-believed": "I12",
    "digest-unchecked": "I16",
    "chunk-unchecked": "I16",
    "packs-unread": "I16",
    "listing-believed": "I14",
    "damage-stays": "P4",
    "packs-unscrubbed": "L11",
    "layers-unscrubbed": "L11",
    "scrub-needs-commits": "L11",
    "damaged-pack-kept": "L11",
    "mac-unchecked": "I6",
    "any-key-opens": "P13",
    "not-encrypted": "P13",
    "close-unconfirmed": "I40",
    "subscribed-once": "L2",
    "silent-socket-kept": "L2",
    "later-segments-unmissed": "I17",
    "batches-uncut": "I17",
    "names-tell-changes": "I17",
    "aborted-forgets": "I26 I5",
    "aborted-named": "I12 I15 L6",
    "repeated-wrongly": "I1",
    "repeated-wrongly-seen": "P1",
    "never-repeated": "L6",
    "timers-do-not-age": "I39",
    "patch-empty": "I26",
    "table-not-stored": "I12",
    "head-believed": "I12",
    "head-forgotten": "L6",
    "busy-overlooked": "I26",
    "any-report": "I1 I26 I7",
    "epoch-reused": "I10 I11",
    "manifest-before-seal": "I9",
    "commit-before-manifest": "I12",
    "told-at-seal": "I11",
    "sealed-aborted": "I11",
    "forsaken-unasked": "I11 I12",
    "sealed-for-ever": "L1 L3",
    "any-term": "I20",
    "obeys-any-term": "I20",
    "join-open": "AssertionError I1 I4 I7",
    "maker-matters": "L1 L3 P4",
    "no-retry": "L1",
    "not-handed-over": "I26",
    "handed-over-twice": "I26",
    "timers-lost": "I26",
    "state-kept": "I26 I5",
    "not-acknowledged-again": "L3",
    "begun-early": "I28",
    "not-fenced": "I23",
    "old-incarnation": "I22 I6",
    "streams-kept": "L2",
    "back-to-the-base": "I31",
    "incarnation-in-memory": "I24",
    "any-session": "I24",
    "newer-dropped": "I25",
    "restored-again": "I27",
    "timers-twice": "I26",
    "timers-by-wall-clock": "I39",
    "no-way-further-back": "L8",
    "input-of-two-hosts": "I6",
    "input-had-forgotten": "I26 I6",
    "input-stays-away": "I19",
    "renamed-anew": "I29",
    "input-misnamed": "I19 I29 I6",
    "two-hosts": "I35",
    "left-on-the-way": "I26 I5",
    "names-on-the-way": "I26",
    "names-of-one-rollback": "I35",
    "map-unchecked": "I36",
    "given-is-lost": "L3",
    "given-up-unasked": "I35",
    "begun-as-before": "I6",
    "behind-its-sender": "I6",
    "policy-ignored": "I31",
    "restore-behind-seal": "I56",
    "restore-behind-join": "I56",
    "trigger-impatient": "I56",
    "owner-unchecked": "I19 I29 I39",
    "claim-after-call": "I29",
    "token-of-chance": "I29",
    "input-by-its-place": "I29",
    "identity-is-the-name": "I29",
    "ledger-rolls-back": "I29",
    "undone-at-own-place": "I29",
    "undone-of-any-arguments": "I29",
    "log-without-sync": "I19 I29",
    "acknowledged-at-once": "I19 I29",
    "step-begun-unsynced": "I29",
    "input-acknowledged-on-entering": "I19",
    "released-at-emit": "I30",
    "released-by-the-newest": "I30",
    "outputs-forgotten": "I30",
    "sinks-unfenced": "I23",
    "input-not-replayed": "I19",
    "word-overrides": "I29",
    "fork-charges": "I37",
    "fork-delivers": "I37",
    "acknowledged-unlogged": "I17",
    "sent-unlogged": "I17 I31 I6",
    "released-unlogged": "I30",
    "reported-unlogged": "I17 I31",
    "beginning-unlogged": "I17",
    "holes-passed-over": "I17 I31",
    "logged-timers-by-wall-clock": "I39",
    "rebased-beside": "P1",
    "unknown-not-rebased": "P1",
    "truncated-at-report": "I31",
    "believed-unsynced": "I31 L3",
    "failed-sync-forgotten": "I31",
    "not-claimed": "I17",
    "twins-input-unread": "I19 I31",
    "own-agents-only": "I31",
    "hasty-rollback": "I31",
    "works-on": "I40",
    "leaves-in-flight": "I40",
    "suspended-unlisted": "I40",
    "suspended-forgotten": "I35",
    "held-sent-twice": "I35 I40",
    "arrival-unlogged": "I31",
    "unheard-report": "I12",
    "effects-reversed": "I1 I22 I6 L1 L2 L3 P1",
    "orders-reversed": "L1 L2 L3",
    "replaced-kept": "L7",
    "store-awaited": "L1",
    "timer-kept": "L1 L2 L3",
    "timer-unheard": "L2",
    "failure-unheard": "I12",
    "lost-unsaid": "L7",
    "busy-unheard": "I43",
    "busy-needs-connection": "I43",
    "busy-newcomer-hurried": "I43",
    "busy-for-ever": "I43",
    "change-unheard": "L10",
    "reports-wait-for-ever": "P4",
    "abort-overtakes-reports": "P4",
    "seal-drops-reports": "I8",
    "never-idle": "L10",
    "impatient": "I41",
    "pauses-stay-short": "I41",
    "retry-overtaken": "I41",
    "letter-not-kept": "I41",
    "letters-stale": "I41",
    "letters-not-restored": "I41",
    "retried-letter-stays": "I41",
    "decision-durable-at-once": "I42",
    "decision-unlogged": "I41",
    "failed-step-stays": "I41",
    "finished-steps-anew": "I29",
    "newest-marked-only": "I15",
    **dict.fromkeys(OFFLINE_BUGS, "I57"),
    "history-not-replayed": "I55",
    "history-holds-epochs": "L2 L10",
    "history-gap-untold": "I55",
    "undone-unmarked": "I55",
    **dict.fromkeys(HISTORY_BUGS, "I55"),
    "steps-expire-at-once": "I29",
    "call-asked-again": "I44",
    "call-not-restored": "I44",
    "call-unlogged": "I44",
    "answer-in-flight-ignored": "I44",
    "call-failure-untold": "I44",
    "objects-equal": "P7",
    "strands-go-on": "I47",
    "parked-handler-waits": "P10",
    "tidying-unknown": "P11",
    "errors-kept": "P10",
    "migrations-untried": "P5",
    "migrated-first": "P5",
    "unfit-is-damaged": "I31",
    "code-not-awaited": "I31",
    "read-taken-as-input": "P10",
    "circle-unseen": "I44",
    "reply-early": "I45",
    "replies-not-restored": "I45",
    "sleeps-unsaved": "I51",
    "put-away-in-tool": "I62",
    "left-out-comes-back": "I70",
    "earlier-input-left-out": "I70",
    "new-input-left-out": "I70",
    "leaving-out-joins-a-restore": "I70",
    "left-out-still-asks": "I70",
    "left-out-untold": "I70",
    "undo-goes-alone": "I63",
    "undo-by-an-old-plan": "I63",
    "undo-takes-others-work": "I63",
    "undo-loses-messages": "I63",
    "undo-leaves-timers": "I63",
    "undo-misses-hooks": "I63",
    "answer-overslept": "I62",
    "answer-stays-closed": "I62",
    "wait-without-end": "I62",
    "wakes-without-journal": "I62",
    "answer-before-journal": "I62",
    "mailbox-not-joined": "I12",
    "old-question-listed": "I62",
    "schedule-stays": "I61",
    "filed-schedule-stays": "I61",
    "oversleeps": "I50",
    "wakes-without-timers": "I51",
    "asleep-with-mail": "I17 I26 I50",
    "sleeper-stays": "I51 P1",
    "filed-without-tombstone": "I51",
    "file-drops-tombstones": "I51",
    "filed-oversleeps": "I51",
    "files-keep-shards": "I51 P1",
    "collects-filed": "I15",
    "forget-unlogged": "I17 I31",
    "forget-drops-mail": "I51",
    "forget-keeps-own": "I51",
    "begins-with-old-ids": "I50",
    "shard-works-on": "I40 I50",
    "shard-not-drained": "I40 I50",
    "shard-sent-by-both": "I1 I50 I6",
    "shard-unlogged": "I17 I31",
    "shard-never-released": "I50",
    "older-copy-unnoticed": "I29",
    "begins-without-doubt": "I29",
    "begins-without-undone": "I29",
    "lease-never-ends": "I29 I46",
    "fence-unseen": "I29 I46",
    "always-lenient": "I29 I46",
    "lease-not-outwaited": "I29 I46",
    "vouched-for-ever": "I48",
    "old-read-counts": "I48",
    "repeated-under-new-token": "I6 I29",
    "stream-from-start": "I58",
    "silent-unnamed": "P10",
    "caught-error-forgotten": "P11",
    "ends-as-they-come": "P11",
    "matched-by-number": "P11",
    "lanes-unnamed": "P11",
    "left-over-ignored": "P11",
    "question-keeps-token": "P11",
    "new-prompt-diverges": "P11",
    "time-read-anew": "P11",
    "chance-by-attempt": "P11",
    "variables-passed-on": "P11",
    "commit-keeps-ids": "P7 P11",
    "commit-not-counted": "I17 P7",
    "lanes-count-on": "P11",
    "held-list-dropped": "P7",
    "others-come-between": "P7",
    "commit-made-again": "P7 P11",
    "inner-steps-anew": "P11",
    "order-not-replayed": "I47",
    "order-hits-what-runs": "I47",
    "turns-before-orders": "I47",
    "mark-not-restored": "I47",
    "nothing-held-back": "I47",
    "never-tidied-up": "I47",
    "calls-go-on": "I47",
    "questions-stay": "I47",
    "model-runs-on": "I47",
    "stand-in-not-awaited": "I31",
    "log-never-read": "I19",
    "writer-unchecked": "I17 I19 I29 I31 I45",
    "broken-commit-believed": "I17 I19 I29 I31 I45",
    "other-row-ignored": "I29",
    "fence-raised-early": "I31",
    "gap-unmarked": "I29",
    "recover-goes-back": "I31",
    "arrival-forgotten": "I31",
    "row-lease-unchecked": "I80",
    "row-beat-unchecked": "I81",
    "row-refusal-believed": "I80 I81",
    "row-never-lapses": "I80",
    "row-taken-early": "I80",
    "row-gap-ignored": "I81",
    "rows-kept": "I81",
    "stays-with-leader": "L3",
    "never-stands-back": "I80",
    "restored-outputs-leave": "I53",
    "unknown-counts-as-held": "I53",
    "newcomer-not-told": "I53",
}
"""Planted bug -> the invariants whose oracles are there for it. A run that fails for another reason says nothing of these oracles."""
