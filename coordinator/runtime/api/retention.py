"""The route that garbage-collects the store on request, and the retention part of the status."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from coordinator.leader.events import CollectRequested
from coordinator.runtime.api.operations import RULE_KEYS, require_accepted
from coordinator.runtime.http.errors import ApiError, json_answer, read_object

if TYPE_CHECKING:
    from aiohttp import web

    from coordinator.runtime.api.running import RunningCoordinator

COLLECT_SECONDS_MAX: Final = 3_600.0
"""Request timeout. The collection continues after it; only its report is lost."""


class StoreCollection:
    """Handler for ``POST /v1/store/gc``."""

    def __init__(self, service: RunningCoordinator) -> None:
        self._service = service

    async def collect(self, request: web.Request) -> web.Response:
        """Delete everything that [retention](docs/reference/storage.md#retention) does not keep.

        The leader also does this automatically.

        Body:
            dry_run: true: only report what would be deleted.
            thorough: true: repack each pack that has any dead chunk.
            give_up: Numbers of epochs to delete regardless of the rules.
            *: With ``dry_run``: rules such as ``keep_last``, to see what they would remove.

        Returns:
            `coordinator.leader.collector.report`.

        Refusals:
            retention-off: This cluster has no rules of retention yet, and keeps all epochs.
            still-kept: An epoch of ``give_up`` is needed.
            not-collected: The store fails, or a kept epoch is damaged.
        """
        service = self._service
        if not service.leads:
            return await service.forward.pass_on(request, seconds_max=COLLECT_SECONDS_MAX)
        body = await read_object(request, {"dry_run": bool, "thorough": bool, "give_up": list, **RULE_KEYS})
        dry_run = body.pop("dry_run", False)
        give_up = body.pop("give_up", [])
        thorough = body.pop("thorough", False)
        if any(type(epoch) is not int for epoch in give_up):
            raise ApiError(400, "bad-value", "give_up must be a list of epoch numbers")
        if body and not dry_run:
            raise ApiError(
                400,
                "bad-value",
                "retention rules can be overridden only for a dry run",
                "`cleancut policy set` sets them",
            )
        rules = service.ledger.state.retention_in_force.changed(body) if body else None
        result = await service.driver.ask(
            lambda name: CollectRequested(
                request=name, dry_run=dry_run, rules=rules, thorough=thorough, give_up=frozenset(give_up)
            ),
            COLLECT_SECONDS_MAX,
        )
        return json_answer(require_accepted(result))


def retention_status(service: RunningCoordinator) -> dict[str, Any]:
    """The status of retention."""
    state = service.ledger.state
    kept = service.ledger.retirement.kept()
    return {
        "on": not state.retention_in_force.keep_all,  # whether old epochs are removed
        "kept": len(kept),  # epochs that can be restored
        "oldest": kept[0].epoch if kept else None,  # the oldest epoch that can be restored
        "horizon": state.horizon,  # input, steps and outputs before this epoch may be forgotten
        # why the collector's last round failed; null: it did not, or no leader answers
        "trouble": (service.leads and service.driver.leader.collector.last_error) or None,
    }
