"""Routes that change the cluster: start, abort, pin and restore epochs, and set the policy.

The leader executes them; a follower forwards the request once. With ``wait``, the coordinator that received the request
watches its own replica for the outcome, so the client gets a response even if the leader dies meanwhile.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from coordinator.ledger.records import FULL_PREFIX
from coordinator.policy import PolicySettings
from coordinator.retention import DEFAULT
from coordinator.runtime.api import views
from coordinator.runtime.api.later_input import (
    guarded_logs,
    may_reorder,
    read_choice,
    require_cancellations,
    run_since,
    with_later_input,
)
from coordinator.runtime.api.ledger_reader import no_savepoint
from coordinator.runtime.api.previews import read_seen, require_unchanged
from coordinator.runtime.api.restore_check import RestoreChecks, read_renames, with_preview
from coordinator.runtime.http.errors import ApiError, json_answer, read_object
from coordinator.runtime.participants.outside_edits import save_outside_edits
from protocol.errors import IllegalName
from protocol.ids import agent_id, participant_id, savepoint_name
from protocol.restore.leaving_out import LATE_HINT, NEWER_HINT, UNKNOWN_HINT
from protocol.restore.plan import RestorePlan

if TYPE_CHECKING:
    from aiohttp import web

    from coordinator.ledger import Result
    from coordinator.runtime.api.ledger_reader import LedgerReader
    from coordinator.runtime.api.running import RunningCoordinator
    from protocol.previews import Consequence
    from protocol.restore.leaving_out import InputExclusion

WAIT_SECONDS_MAX: Final = 600.0
"""Longest wait for the end of an epoch."""
WAIT_BEYOND_DEADLINE_SECONDS: Final = 15.0
"""Time beyond an epoch's deadline: for a change of leader, and for the last steps of a sealed epoch."""
TURN_NS_MAX: Final = 40 * 10**9
"""Longest wait for an epoch to start. Proxies and other coordinators give up after a minute."""
TURN_BEYOND_PAUSE_NS: Final = 3 * 10**9
"""How long a request without ``wait`` waits for an open epoch, beyond the minimum pause."""

MOVES_MAX: Final = 64
"""Maximum number of agents moved per request, so that the command fits in one log entry."""
_STATUS_OF: Final = {
    "unknown": 404,
    "not-leader": 503,
    "unknown-outcome": 503,
    "busy": 429,
    "stale-term": 503,
    "malformed": 400,
    "corrupt": 422,
    "no-participant": 404,
    "no-limit": 404,
    "no-rule": 404,
}
_HINT_OF: Final = {
    "epoch-open": "wait for it; `cleancut epoch list` shows it, and `epoch abort` with its number ends it",
    "too-soon": "try again then, or shorten it: `cleancut policy set --pause 0ms`",
    "no-members": "start a participant first",
    "not-ready": "try again in a moment",
    "unknown-outcome": "look at the list of epochs before you try again",
    "not-placed": "start a participant that hosts them, or one that takes their kind; "
    "a restore can also discard them with allow_unclaimed",
    "bad-map": "`epoch state` with the epoch's number lists its agents",
    "not-committed": "`cleancut epoch list` shows the committed ones",
    "epoch-committed": "the store is no longer the backup: `cleancut epoch list` shows what is kept",
    "corrupt": "choose an older epoch; `cleancut store check` shows what is damaged",
    "sealed": "a sealed epoch can be aborted only while it is unable to commit",
    "store": "check the store with `cleancut doctor`; the epoch continues automatically once it works again",
    "no-participant": "`cleancut participants` lists them",
    "last-host": "start another participant that hosts this kind, or undrain one",
    "still-there": "stop it first",
    "still-awaited": "restart it, or continue without it: `cleancut epoch restore latest`",
    "retention-off": "set a retention rule: `cleancut policy set --keep-last 100`",
    "name-taken": "choose another name, or release this one first: `cleancut epoch unpin NAME`",
    "full": "remove unused savepoints: `cleancut epoch unpin NAME`",
}
_POLICY_KEYS: Final[dict[str, type]] = {name: type(value) for name, value in PolicySettings().document().items()}

RULE_KEYS: Final[dict[str, type]] = {name: type(value) for name, value in DEFAULT.document().items()}


class Operations:
    """Handlers that change the ledger."""

    def __init__(self, service: RunningCoordinator, reader: LedgerReader) -> None:
        self._service = service
        self._reader = reader

    async def trigger(self, request: web.Request) -> web.Response:
        """Start an epoch, ahead of the next periodic one.

        It first waits for any open epoch, the minimum pause, and membership changes.

        Body:
            reason: A description, stored with the epoch.
            wait: true: answer when the epoch has ended.
            full: true: [refer to no older object](docs/reference/epochs.md#full-epochs).

        Returns:
            201: `views.epoch_full` and ``warnings``: outside edits in workspaces that could not be saved first.
                ``incomplete`` is true if there are any, and ``unsaved_agents`` lists the agents that they name,
                and all named agents of a participant that has not answered.

        Refusals:
            epoch-open: Another epoch is still open after 40 s. Without ``wait``: after the pause and 3 s.
            too-soon: The minimum pause after the last epoch is not over after 40 s.
            no-members: No participant has joined.
            not-ready: A participant is lost or not connected, or a rollback has failed; or a join, leave or rollback
                outlasts the wait.
        """
        body = await read_object(request, {"reason": str, "wait": bool, "full": bool})
        wait = body.get("wait", False)
        warnings: list[str]
        unsaved_agents: list[str]
        is_incomplete: bool
        if self._service.leads:
            driver = self._service.driver
            warnings, unsaved_agents = await save_outside_edits(driver.hub, self._service.ledger)
            is_incomplete = bool(warnings)
            short = min(TURN_NS_MAX, self._service.ledger.policy.pause_ns + TURN_BEYOND_PAUSE_NS)
            patience = TURN_NS_MAX if wait or "patient" in request.query else short
            reason = (body.get("reason") or "manual").removeprefix(FULL_PREFIX)
            if body.get("full"):
                result = require_accepted(await driver.trigger_epoch(FULL_PREFIX + reason, patience, "full"))
            else:
                result = require_accepted(await driver.trigger_epoch(reason, patience))
            if body.get("full") and self._service.ledger.state.suspended:
                warnings.append("suspended agents have no host to copy them, so they still refer to older objects")
            number = int(result["epoch"])
        else:
            # The leader must be as patient as with `wait`, but this coordinator does the waiting.
            path = "/v1/epochs?patient=1" if wait else ""
            answer = await self._service.forward.pass_on(request, body={**body, "wait": False}, path=path)
            if not wait or answer.status != 201:
                return answer
            number = int(_document(answer)["epoch"])
            warnings = _document(answer).get("warnings", [])
            unsaved_agents = _document(answer).get("unsaved_agents", [])
            is_incomplete = _document(answer).get("incomplete", False)
        if wait:
            await self._wait_end(number)
        ledger = self._service.ledger
        record = ledger.epochs.get(number)
        assert record is not None
        document = views.epoch_full(record, self._service.live, ledger)
        return json_answer(
            {**document, "warnings": warnings, "incomplete": is_incomplete, "unsaved_agents": unsaved_agents},
            status=201,
        )

    async def _wait_end(self, number: int) -> None:
        ledger = self._service.ledger
        deadline_ns = ledger.policy.deadline_ns
        seconds = min(WAIT_SECONDS_MAX, deadline_ns / 1e9 + WAIT_BEYOND_DEADLINE_SECONDS)

        def ended() -> bool:
            record = ledger.epochs.get(number)
            return record is not None and not record.open

        if not await self._service.changes.wait_until(ended, seconds):
            raise ApiError(
                504,
                "still-open",
                f"epoch {number} has not ended within {seconds:.0f} s",
                f"`cleancut epoch why {number}`",
            )

    async def abort(self, request: web.Request) -> web.Response:
        """Abort an open epoch; a sealed one only if it cannot be committed.

        Body:
            reason: A description, stored with the epoch.

        Returns:
            `views.epoch_full`.

        Refusals:
            sealed: The epoch is sealed, and will commit.
            ended: The epoch has ended already.
            store: The store does not say whether the epoch's manifest is there.
        """
        if not self._service.leads:
            return await self._service.forward.pass_on(request)
        body = await read_object(request, {"reason": str})
        record = self._reader.record(request)
        require_accepted(
            await self._service.driver.abort_epoch(record.epoch, body.get("reason") or "an operator aborted it")
        )
        after = self._service.ledger.epochs.get(record.epoch) or record
        return json_answer(views.epoch_full(after, self._service.live))

    async def pin(self, request: web.Request) -> web.Response:
        """Name a committed epoch, so that it is kept: a savepoint.

        Body:
            name: The savepoint's name. Required.

        Returns:
            201, or 200 if the epoch has the name already: `views.savepoint` and ``outcome``.

        Refusals:
            not-committed: The epoch is not committed.
            name-taken: The name belongs to another epoch.
            full: There are as many savepoints as can be kept.
        """
        if not self._service.leads:
            return await self._service.forward.pass_on(request)
        body = await read_object(request, {"name": str})
        if "name" not in body:
            raise ApiError(400, "bad-value", "a savepoint needs a name", '{"name": "before-the-migration"}')
        name = _savepoint_name(body["name"])
        result = require_accepted(await self._service.driver.pin_epoch(self._reader.record(request).epoch, name))
        ledger = self._service.ledger
        if ledger.savepoints.get(name) is None:  # unpinned concurrently
            raise no_savepoint(ledger, name)
        document = {**views.savepoint(ledger, name), "outcome": result["outcome"]}
        return json_answer(document, status=201 if result["outcome"] == "pinned" else 200)

    async def unpin(self, request: web.Request) -> web.Response:
        """Remove a savepoint. Its epoch becomes subject to normal retention.

        Returns:
            ``name``, ``epoch``, and ``names``: those that the epoch still has.
        """
        if not self._service.leads:
            return await self._service.forward.pass_on(request)
        name = _savepoint_name(request.match_info["name"])
        result = await self._service.driver.unpin_epoch(name)
        if not result["ok"] and result["code"] == "unknown":
            raise no_savepoint(self._service.ledger, name)
        require_accepted(result)
        rest = self._service.ledger.savepoints.names_of(result["epoch"])
        return json_answer({"name": name, "epoch": result["epoch"], "names": list(rest)})

    async def forget(self, request: web.Request) -> web.Response:
        """Unlist a participant that has left or was replaced. It is listed again if it returns.

        Returns:
            ``participant``: its name.

        Refusals:
            no-participant: No participant of this name is listed.
            still-there: It is running.
            still-awaited: It is lost, and the cluster is still waiting for it.
        """
        if not self._service.leads:
            return await self._service.forward.pass_on(request)
        result = require_accepted(await self._service.driver.forget_participant(request.match_info["participant"]))
        return json_answer({"participant": result["participant"]})

    async def restore(self, request: web.Request) -> web.Response:
        """Roll the entire cluster back to an epoch.

        Body:
            reason: A description, stored with the rollback.
            wait: true: answer when all agents run again.
            moves: Agent -> the participant that hosts it after the restore.
            map: Agent id in the epoch -> its new id.
            allow_unclaimed: true: drop agents that no participant can host.
            leave_out: Tokens of inputs after the epoch that are not handled again; at most 200.
            leave_out_all: true: no input after the epoch is handled again.
            allow_reordering: true: accept that an agent gets its later input in another order.
            allow_lost_cancellations: true: accept that tasks whose cancellations are forgotten run again.
            seen: The ``preview`` of the [check](docs/reference/previews.md) that this restore confirms.
            keep_newer: true: with ``leave_out_all`` and ``seen``, input that came after the check is handled again.

        Returns:
            201 and `views.rollback`.

        Refusals:
            preview-changed: The restore would lose something that ``seen`` lacks.
            not-placed: No running participant can host an agent, or the target of a move cannot.
            not-committed: The epoch is not committed.
            bad-map: The map names an agent that is not in the epoch, or a name that is taken.
            no-later-input: No input after the epoch has one of the tokens.
            incompatible: A participant cannot load an agent's state, or lacks a sink for its outputs.
            input-missing: A participant no longer has all input that came after the epoch.
            input-reordered: An agent could get its later input in another order.
            cancellations-lost: A cancelled task could run again.
            left-out-full: The ledger cannot remember that so much is left out.
            corrupt: The epoch is damaged.
            busy: Another requested restore has not started yet.
            epoch-committed: The epoch comes from a backup, and a newer one has since committed to the store.
        """
        body = await read_object(
            request,
            {
                "reason": str,
                "wait": bool,
                "moves": dict,
                "map": dict,
                "allow_unclaimed": bool,
                "leave_out": list,
                "leave_out_all": bool,
                "allow_reordering": bool,
                "allow_lost_cancellations": bool,
                "seen": list,
                "keep_newer": bool,
            },
        )
        choice = read_choice(body)
        seen = read_seen(request, body)
        if body.get("keep_newer") and (seen is None or not choice.everything):
            raise ApiError(400, "bad-value", "keep_newer needs leave_out_all and seen")
        moves = _moves(body.get("moves", {}))
        renames = read_renames(body.get("map", {}))
        wait = body.get("wait", False)
        name = request.match_info["epoch"]
        if self._service.leads:
            if name == "start" and renames:
                raise ApiError(400, "bad-map", "map cannot be used with `start`, which has no agents to rename")
            if (command := await self._reader.readmission(request)) is not None:
                require_accepted(await self._service.driver.readmit(command))
            epoch: int | None
            if name == "latest":
                # The leader's machine resolves it: after a restore of an older epoch, it is not the newest one.
                epoch = None
            elif name == "start":
                epoch = 0
            else:
                epoch = self._reader.record(request).epoch
            unclaimed = await RestoreChecks(self._service, self._reader).require_restorable(
                epoch, renames, dict(moves), allow_unclaimed=body.get("allow_unclaimed", False)
            )
            ledger = self._service.ledger
            plan = RestorePlan(epoch=ledger.lineage.recovery_epoch if epoch is None else epoch, agents=())
            require_cancellations(self._service, plan.epoch, choice)
            if seen is not None:
                choice = choice.limited_to(seen, [host.id for host in run_since(self._service, plan.epoch)])
            guarded = guarded_logs(self._service, plan.epoch, choice)
            if (
                choice.tokens
                or guarded
                or may_reorder(self._service, plan.epoch, choice)
                or (seen is not None and choice)
            ):
                # Fix the epoch now, since one that commits meanwhile would contain the excluded input. Skip this after
                # renames or drops, which a restore by number would revert.
                if choice.tokens and not any(
                    rollback.renames or rollback.dropped for rollback in ledger.lineage.rollbacks_since(plan.epoch)
                ):
                    epoch = plan.epoch
                plan = await with_later_input(self._service, plan, choice, guarded)
                _require_replayable(plan)
            if seen is not None:
                lost = replace(plan, agents=unclaimed if body.get("allow_unclaimed") else ())
                _require_as_seen(seen, with_preview(self._service, lost), choice, is_latest=name == "latest")
            result = require_accepted(
                await self._service.driver.restore(
                    epoch,
                    body.get("reason") or "an operator asked for it",
                    moves,
                    renames=tuple(sorted(renames.items())),
                    allow_unclaimed=body.get("allow_unclaimed", False),
                    leave_out=choice.named,
                    through=choice.through,
                )
            )
            if result.get("outcome") != "begun":
                raise ApiError(409, "recovery-stopped", str(result.get("sentence", "")))
            number = int(result["incarnation"])
        else:
            answer = await self._service.forward.pass_on(request, body={**body, "wait": False})
            if not wait or answer.status != 201:
                return answer
            number = int(_document(answer)["incarnation"])
        if wait:
            await self._wait_begun(number)
        return json_answer(views.rollback(self._service.ledger.state.rollbacks[number]), status=201)

    async def _wait_begun(self, incarnation: int) -> None:
        ledger = self._service.ledger

        def over() -> bool:
            record = ledger.state.rollbacks.get(incarnation)
            return record is not None and not record.running

        if not await self._service.changes.wait_until(over, WAIT_SECONDS_MAX):
            raise ApiError(
                504,
                "still-restoring",
                f"incarnation {incarnation} has not begun within {WAIT_SECONDS_MAX:.0f} s",
                "`cleancut status --incarnations`",
            )

    async def set_policy(self, request: web.Request) -> web.Response:
        """Change the policy.

        Body:
            *: Any of the [settings of the policy](docs/reference/settings.md#policy) and the
                [rules of retention](docs/reference/storage.md#rules-of-retention). The others keep their value.

        Returns:
            The settings of the policy and the rules of retention, as they are now.

        Refusals:
            rule-holds: A rule holds outputs back, which it cannot do with durability ``turn``.
        """
        if not self._service.leads:
            return await self._service.forward.pass_on(request)
        body = await read_object(request, _POLICY_KEYS | RULE_KEYS)
        keep = {name: body.pop(name) for name in RULE_KEYS if name in body}
        before = self._service.ledger.state.retention_in_force
        rules = before.changed(keep) if keep else before
        policy = PolicySettings.from_document({**self._service.ledger.policy.document(), **body})
        holding = [name for name, rule in sorted(self._service.ledger.state.rules.items()) if rule.holds]
        if holding and body.get("durability") == "turn":
            text = f"rule {holding[0]} holds outputs back, and with durability turn they do not wait for epochs"
            raise ApiError(409, "rule-holds", text, f"remove it first: `cleancut rules forget {holding[0]}`")
        if rules != before:
            require_accepted(await self._service.driver.change_retention(rules))
        if body or not keep:
            require_accepted(await self._service.driver.change_policy(policy))
        return json_answer(views.policy(self._service.ledger))


def _require_as_seen(seen: list[Consequence], plan: RestorePlan, choice: InputExclusion, *, is_latest: bool) -> None:
    now = [item for item in plan.preview if not (choice.keep_newer and item.kind == "input")]
    if is_latest and not choice:
        # A newer epoch undoes less. With a choice, it would contain the input that was to be left out.
        now = [item for item in now if (item.kind, item.subject) != ("restore", "epoch")]
    require_unchanged(seen, now, NEWER_HINT if choice.everything and not choice.keep_newer else "")


def _require_replayable(plan: RestorePlan) -> None:
    """Refuse a restore whose later input has a problem."""
    problems = plan.problems()
    if plan.inputs is not None and plan.inputs.unknown:
        raise ApiError(409, "no-later-input", f"epoch {plan.epoch}: {problems[0]}", UNKNOWN_HINT)
    if plan.late_input or plan.split_input:
        raise ApiError(409, "input-reordered", f"the epoch cannot be restored: {problems[0]}", LATE_HINT)


def _moves(document: dict[str, Any]) -> tuple[tuple[str, str], ...]:
    """Validate the moves and return them as (agent, participant) pairs."""
    if len(document) > MOVES_MAX:
        raise ApiError(400, "too-many", f"{len(document)} moves; at most {MOVES_MAX} are allowed")
    try:
        return tuple(sorted((str(agent_id(agent)), str(participant_id(name))) for agent, name in document.items()))
    except IllegalName as error:
        raise ApiError(400, "bad-name", str(error)) from None


def _savepoint_name(text: str) -> str:
    try:
        return savepoint_name(text)
    except IllegalName as error:
        raise ApiError(400, "bad-name", error.problem) from None


def _document(answer: web.Response) -> dict[str, Any]:
    assert isinstance(answer.body, bytes)
    document = json.loads(answer.body)
    assert isinstance(document, dict)
    return document


def require_accepted(result: Result) -> Result:
    """Return a successful result, or raise `ApiError` with the ledger's code and message.

    Refusals:
        busy: The same operation is already in progress.
        unknown: There is no such epoch.
        unknown-outcome: The leader changed, and the operation may or may not have been applied.
    """
    if result["ok"]:
        return result
    code = str(result["code"])
    raise ApiError(_STATUS_OF.get(code, 409), code, str(result["sentence"]), _HINT_OF.get(code, ""))


def add_write_routes(app: web.Application, service: RunningCoordinator, reader: LedgerReader) -> None:
    """Register the routes of `Operations`."""
    writes = Operations(service, reader)
    app.router.add_post("/v1/epochs", writes.trigger)
    app.router.add_post("/v1/epochs/{epoch}/restore", writes.restore)
    app.router.add_post("/v1/epochs/{epoch}/abort", writes.abort)
    app.router.add_post("/v1/epochs/{epoch}/pin", writes.pin)
    app.router.add_delete("/v1/savepoints/{name}", writes.unpin)
    app.router.add_delete("/v1/participants/{participant}", writes.forget)
    app.router.add_put("/v1/policy", writes.set_policy)
