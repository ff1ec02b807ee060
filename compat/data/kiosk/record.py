"""Records a new release's data fixture by running its sample program `kiosk.py`.

The program runs three times: before a deploy, after it, and after a change of the secret. The work named `saved` is in
a savepoint, and the work named `logged` is in no epoch.
"""

import shutil
import signal
import tempfile
import time
from pathlib import Path
from typing import Any

from compat.data.bureau.record import IDLE_SECONDS, START_SECONDS
from compat.data.kiosk.driver import Kiosk
from compat.data.office.record import create_cluster
from compat.support.cli import run_checked
from compat.support.fixtures import TEN_YEARS, write_fixture
from compat.support.waiting import until

FIXTURES = ("kiosk-folder.killed", "kiosk-cluster.killed")


def _wait_for_effect(kiosk: Kiosk, effect: str) -> None:
    assert until(lambda: effect in kiosk.effects), kiosk.logs()


def _wait_for_failed_mail(kiosk: Kiosk, mail: str) -> None:
    assert until((kiosk.world / f"tried {mail}").exists), kiosk.logs()


def _subscribe(kiosk: Kiosk, name: str) -> None:
    """Have an agent start a workflow."""
    kiosk.approve_as("yearly", f"customer/{name}")
    _wait_for_effect(kiosk, f"waits renewal/{name}")


def _start_open_work(kiosk: Kiosk, name: str) -> None:
    """Leave a cancelled child, one that was called again, and a half-done turn with a message behind it."""
    for order in (f"{name}-cancelled", f"{name}-continued"):
        assert kiosk.request("start", f"order/{order}") == f"order/{order}"
        _wait_for_effect(kiosk, f"remind {order}")
    for kind in ("order", "shipment"):
        kiosk.approve_as("clerk", f"{kind}/{name}-continued")
    _wait_for_effect(kiosk, f"waits shipment/{name}-continued")

    (kiosk.world / "broken").touch()
    kiosk.request("tell", "customer/ann", "Withdraw", f"withdraw {name} ann", by=f"{name} ann")
    _wait_for_failed_mail(kiosk, f"{name} ann")
    kiosk.request("tell", "customer/bob", "Withdraw", f"withdraw {name} bob", by=f"{name} bob")


def _run_before_deploy(kiosk: Kiosk) -> None:
    """Let an open workflow become older than the history, and leave another one in a failing step."""
    for switch in ("broken", "sleepy"):
        (kiosk.world / switch).touch()
    kiosk.start()
    retention = ("--keep-last", 3, "--keep-history", "2s", "--full-every", TEN_YEARS)
    kiosk.cli("policy", "set", "--kind", "manual", "--pause", "0s", *retention)
    if kiosk.coordinators:
        kiosk.cli("policy", "set", "--takeover-after", "0s")
    _subscribe(kiosk, "saved")
    kiosk.request("call", "customer/done", "Approval", "finished task", by="monthly")

    def has_history_expired() -> bool:
        kiosk.request("call", "customer/done", "Approval", by="monthly")
        kiosk.epoch()
        kiosk.cli("store", "gc", "--thorough")
        return "finished task" not in str(kiosk.cli("task", "list"))

    assert until(has_history_expired), kiosk.logs()
    # The folder keeps its short history, and so a segment that has only records of open tasks.
    if kiosk.coordinators:
        kiosk.cli("policy", "set", "--keep-history", TEN_YEARS)
    kiosk.request("start", "offer/saved")
    _wait_for_failed_mail(kiosk, "offer saved")
    kiosk.stop()


def _run_after_deploy(kiosk: Kiosk) -> int:
    """Take a full savepoint, and erase one of its agents. Return the savepoint's number."""
    (kiosk.world / "edited").touch()
    (kiosk.world / "broken").unlink()
    kiosk.start()
    # The deploy has removed a wait without `ctx.patched`, so exact replay holds the workflow.
    assert until(lambda: kiosk.cli("turns", "list", "--cause", "held")["turns"]), kiosk.logs()
    kiosk.cli("turns", "accept", "offer/saved", "--yes")
    _wait_for_effect(kiosk, "waits offer/saved")
    kiosk.request("call", "customer/erased", "Approval", by="monthly")
    _start_open_work(kiosk, "saved")
    time.sleep(IDLE_SECONDS)
    savepoint: int = kiosk.epoch("--full", "--name", "golden")["epoch"]
    kiosk.cli("agent", "forget", "customer/erased")
    kiosk.cli("agent", "erase", "customer/erased")
    kiosk.stop()
    return savepoint


def _run_with_new_secret(kiosk: Kiosk) -> dict[str, Any]:
    """Start work that only the log has, and kill the program. Return the values that `check.py` expects."""
    run_checked("keys", "change-secret", "--dir", kiosk.folder)
    # An agent that falls asleep asks for an epoch, so none may do that from here on.
    (kiosk.world / "sleepy").unlink()
    kiosk.start()
    time.sleep(START_SECONDS)
    kiosk.epoch()  # it names objects from before the start
    if not kiosk.coordinators:
        kiosk.cli("store", "gc")
    _subscribe(kiosk, "logged")
    _start_open_work(kiosk, "logged")
    expected = {"incarnation": kiosk.cli("status")["incarnation"], "kept": kiosk.retained_epochs()}
    last_epoch = kiosk.cli("epoch", "state", "latest", "--offline")
    kiosk.stop(signal.SIGKILL)

    assert "logged" not in str(last_epoch), "an epoch has what only the log should have"
    assert len(set(kiosk.effects)) == len(kiosk.effects), "a step ran twice; record on a less busy machine"
    return {**expected, "bank": kiosk.effects}


def record_fixture(target: Path, name: str) -> None:
    """Write the fixture `name` into the release's data folder `target`."""
    with tempfile.TemporaryDirectory(prefix="cleancut-") as temporary:
        root = Path(temporary)
        (root / "world").mkdir()
        if "cluster" in name:
            create_cluster(root / "kiosk")
        # Run a copy, so that the checkout's path does not end up in the fixture.
        with Kiosk(root / "kiosk", Path(shutil.copy(target / "kiosk.py", root)), "turn") as kiosk:
            _run_before_deploy(kiosk)
            savepoint = _run_after_deploy(kiosk)
            expected = {"savepoint": savepoint, **_run_with_new_secret(kiosk)}
        write_fixture(target, name, [root / "kiosk", root / "world"], expected)
