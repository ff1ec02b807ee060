"""Runs that once showed a bug. The note in each file names the bug."""

from pathlib import Path

import pytest

from simulations.options import decode_run
from simulations.run import run

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(300)]

FILES = sorted(Path(__file__).parent.glob("*.json"))
SLOW = {
    "adopted-under-the-old-name",
    "agent-that-left-with-its-new-host",
    "answer-for-the-leader-before",
    "arrival-beside-held-outputs",
    "arrival-while-leaving",
    "back-without-an-agent-that-nobody-declares",
    "base-of-a-peer-that-the-log-does-not-know",
    "call-of-a-suspended-agent",
    "cancelled-at-a-renamed-step",
    "cancelled-behind-its-last-wait",
    "crash-just-after-a-rollback",
    "damaged-pack-of-a-recorded-channel",
    "disk-that-fails-at-the-join",
    "disks-that-fail-in-the-healed-world",
    "dismissed-before-it-knew-its-session",
    "early-frames-of-a-session-that-was-followed",
    "end-beside-a-call-without-a-place",
    "epoch-before-the-base-of-a-new-line",
    "epoch-behind-the-next-one",
    "epoch-removed-while-verified",
    "epochs-while-input-comes-again",
    "errors-kept-for-a-renamed-step",
    "fallback-past-retired-epochs",
    "first-epoch-damaged-behind-its-seal",
    "first-visit-that-becomes-the-second",
    "folder-lost-in-a-failed-fsync",
    "forgotten-agent-whose-outputs-wait",
    "fork-that-may-record-little",
    "frozen-between-claim-and-call",
    "given-up-and-begun-anew",
    "history-put-that-hangs",
    "input-of-a-member-by-restore",
    "input-of-a-twin",
    "input-of-one-that-was-away",
    "input-twice-with-other-bytes",
    "joins-again-with-a-new-disk",
    "last-record-during-the-replay-of-a-twin",
    "log-believed-before-it-was-synced",
    "log-truncated-before-the-takeover",
    "mailbox-of-one-that-was-away",
    "map-refused-while-a-host-comes-back",
    "member-table-that-was-misread",
    "moved-in-the-middle-of-a-step",
    "moved-to-a-host-that-starts-again",
    "no-way-back-behind-a-lost-disk",
    "only-a-leaving-host-can-stand-in",
    "order-in-the-log-of-the-former-host",
    "pack-that-was-only-misread",
    "part-of-a-committed-epoch-gone",
    "power-fails-beside-a-frozen-process",
    "question-of-an-agent-that-has-moved",
    "queue-of-a-narrow-channel",
    "receipt-of-another-customer",
    "rename-of-suspended-agents",
    "request-passed-on-while-stopping",
    "restart-beside-one-that-has-left",
    "same-token-to-swapped-names",
    "sealed-participant-as-a-client",
    "signal-before-its-agent-began",
    "stand-in-after-recover-from-an-older-ledger",
    "stand-in-takes-the-log-back",
    "stand-ins-that-end-before-they-begin",
    "step-released-before-a-rollback",
    "topology-larger-than-the-queue",
    "turns-of-a-twin-whose-log-is-closed",
    "twin-finds-the-base-of-one-that-left",
    "twin-reads-between-a-new-log-and-its-base",
    "twin-that-found-no-log",
    "twin-that-slept-through-commits",
    "twin-that-writes-before-its-successor-does",
    "twin-writes-behind-its-successor",
    "usage-of-an-agent-that-moved-on",
    "write-of-the-dead-after-a-power-loss",
}
"""CI leaves these out. Each takes over a second, and together they take far longer than all others."""


@pytest.mark.thorough(but=[file.stem for file in FILES if file.stem not in SLOW])
@pytest.mark.parametrize("file", FILES, ids=lambda file: file.stem)
def test_saved_failing_runs_now_pass(file):
    outcome = run(decode_run(file.read_bytes()))
    assert outcome.ok, f"{outcome.kind} {outcome.text}: cleancut simulate replay {file}"
