"""Checks what only this coordinator can see: its access to the store, its disk, its certificates and its audit log.

The results go into the status document, from which `health` makes the one list of problems. A follower adds its own
results to the leader's.
"""

from __future__ import annotations

import asyncio
import shutil
from typing import TYPE_CHECKING, Any, Final, cast

from coordinator.certificate_expiry import of_coordinator
from coordinator.runtime.api.expiry import certificate_expiry, most_urgent, token_expiries
from coordinator.runtime.api.health import check
from coordinator.runtime.http.audit import now_ms
from protocol.validity import Validity

if TYPE_CHECKING:
    from coordinator.runtime.api.keys import KeyRequests
    from coordinator.runtime.api.running import RunningCoordinator
    from coordinator.runtime.raft import RaftGroup

FREE_BYTES_MIN: Final = 100 << 20
"""Less free space than this on the journal's disk is worth a warning."""
PROBE_SECONDS_MAX: Final = 10.0
PROBE_REUSED_SECONDS: Final = 30.0
"""A probe writes to the store, which may charge for it, and the web UI polls the status."""
FAILED_PROBE_REUSED_SECONDS: Final = 1.0
PROBE_WAIT_SECONDS: Final = 0.3
"""The status must come even if the store hangs, and within the second that a follower waits for it."""


class OwnChecks:
    """One coordinator's checks. The store is probed only when somebody asks."""

    def __init__(self, service: RunningCoordinator, keys: KeyRequests) -> None:
        self._service = service
        self._keys = keys
        self._certificates = of_coordinator(service.config)
        """The certificates loaded at startup. Renewed files take effect only after a restart."""
        self._store_checks: list[dict[str, Any]] = []
        self._probe: asyncio.Task[None] | None = None
        self._probe_due_at = 0.0

    async def close(self) -> None:
        """Stop waiting for the store."""
        if self._probe is not None:
            self._probe.cancel()
            await asyncio.wait([self._probe])

    async def probe_store_if_due(self) -> None:
        """Start a probe if the last one is too old, and wait briefly for it."""
        is_read_only = not self._service.keeps_audit
        is_probing = self._probe is not None and not self._probe.done()
        if is_read_only or is_probing or asyncio.get_running_loop().time() < self._probe_due_at:
            return
        self._probe = asyncio.create_task(self.probe_store(), name="probe of the store")
        await asyncio.wait([self._probe], timeout=PROBE_WAIT_SECONDS)

    async def probe_store(self) -> None:
        """Write to the store, and remember the result."""
        service = self._service
        reused_seconds = PROBE_REUSED_SECONDS
        try:
            await service.driver.in_thread(service.probe_store, PROBE_SECONDS_MAX)
            checks = [check("store", ok=True, detail=f"{service.store.url} can be written", hint="")]
            if (check_size := getattr(service.store, "check_size", None)) is not None:
                checks.append(check("store size", *await service.driver.in_thread(check_size, PROBE_SECONDS_MAX)))
        except Exception as error:  # noqa: BLE001 - any store error is reported as a failed check
            hint = "epochs abort until it can be written again; nothing needs a restart"
            checks = [check("store", ok=False, detail=str(error) or type(error).__name__, hint=hint)]
            reused_seconds = FAILED_PROBE_REUSED_SECONDS
        self._store_checks = checks
        self._probe_due_at = asyncio.get_running_loop().time() + reused_seconds

    def checks(self, of_leader: list[dict[str, Any]]) -> list[dict[str, Any]]:
        """Return this coordinator's checks. One that fails at the leader replaces one that passes here."""
        own = [*self._store_checks, *self._disk_checks(), *self._keys.audit_checks()]
        failing_here = {result["name"] for result in own if not result["ok"]}
        inherited = [result for result in of_leader if not result["ok"] and result["name"] not in failing_here]
        replaced = {result["name"] for result in inherited}
        return [*inherited, *(result for result in own if result["name"] not in replaced)]

    def _disk_checks(self) -> list[dict[str, Any]]:
        service = self._service
        is_in_database = hasattr(service, "secret")
        if is_in_database or not service.keeps_audit:
            return []
        folder = service.config.data_dir
        place = f"{folder} of {service.config.id}" if service.config.peers else folder
        try:
            free = shutil.disk_usage(folder).free
        except OSError as error:
            return [check("journal disk", ok=False, detail=f"{place}: {error.strerror}", hint="check its mount")]
        hint = "free disk space; a coordinator blocks while its journal cannot grow"
        return [check("journal disk", free >= FREE_BYTES_MIN, f"{free >> 20} MiB free at {place}", hint)]

    def expiries(self, of_leader: list[dict[str, Any]]) -> list[dict[str, Any]]:
        """Return the expiries that this coordinator or the leader knows."""
        now = now_ms()
        tokens = token_expiries(self._service.ledger.state.keys, self._keys.tokens.last_used(), now)
        certificates = (certificate_expiry(name, validity, now) for name, validity in self._validities().items())
        return most_urgent([*of_leader, *tokens, *certificates])

    def _validities(self) -> dict[str, Validity]:
        """Name a coordinator's certificate by its id, as its peers do, and any other by its file."""
        config = self._service.config
        validities = {validity.name: validity for validity in self._certificates}
        if not validities:
            return {}
        # Only coordinators with a Raft group have certificates.
        periods = dict(cast("RaftGroup", self._service.group).status().get("certificates", {}))
        if config.tls is not None and (own := validities.pop(str(config.tls.cert), None)):
            periods[config.id] = (own.begins, own.ends)
        return validities | {name: Validity(f"the certificate of {name}", *period) for name, period in periods.items()}
