"""Runs that once showed a bug. The note in each file names the bug."""

from pathlib import Path

import pytest

from simulations.options import decode_run
from simulations.run import run

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(300)]

FILES = sorted(Path(__file__).parent.glob("*.json"))
SLOW = {
    "agent-that-left-with-its-new-host",
    "back-without-an-agent-that-nobody-declares",
    "base-of-a-peer-that-the-log-does-not-know",
    "disk-that-fails-at-the-join",
    "disks-that-fail-in-the-healed-world",
    "epoch-behind-the-next-one",
    "first-visit-that-becomes-the-second",
    "folder-lost-in-a-failed-fsync",
    "forgotten-agent-whose-outputs-wait",
    "frozen-between-claim-and-call",
    "input-of-one-that-was-away",
    "input-twice-with-other-bytes",
    "joins-again-with-a-new-disk",
    "log-believed-before-it-was-synced",
    "mailbox-of-one-that-was-away",
    "moved-in-the-middle-of-a-step",
    "no-way-back-behind-a-lost-disk",
    "only-a-leaving-host-can-stand-in",
    "part-of-a-committed-epoch-gone",
    "question-of-an-agent-that-has-moved",
    "queue-of-a-narrow-channel",
    "rename-of-suspended-agents",
    "request-passed-on-while-stopping",
    "restart-beside-one-that-has-left",
    "same-token-to-swapped-names",
    "sealed-participant-as-a-client",
    "stand-in-after-recover-from-an-older-ledger",
    "turns-of-a-twin-whose-log-is-closed",
    "twin-finds-the-base-of-one-that-left",
    "twin-that-found-no-log",
    "twin-that-slept-through-commits",
    "twin-writes-behind-its-successor",
    "usage-of-an-agent-that-moved-on",
    "write-of-the-dead-after-a-power-loss",
}
"""CI leaves these out. Each takes over two seconds, and together they take longer than all others."""


@pytest.mark.thorough(but=[file.stem for file in FILES if file.stem not in SLOW])
@pytest.mark.parametrize("file", FILES, ids=lambda file: file.stem)
def test_what_was_found_once_stays_mended(file):
    outcome = run(decode_run(file.read_bytes()))
    assert outcome.ok, f"{outcome.kind} {outcome.text}: cleancut simulate replay {file}"
