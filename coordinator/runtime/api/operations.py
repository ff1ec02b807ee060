"""Requests that change the cluster: start, abort and name epochs, go back to one, set the policy.

The leader carries them out. Another coordinator passes the request on, once. With ``wait`` the coordinator that was asked waits for
the end on its own replica. So the answer comes even if the leader dies meanwhile.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any, Final

from coordinator.policy import PolicySettings
from coordinator.retention import DEFAULT
from coordinator.runtime.api import views
from coordinator.runtime.api.later_input import read_choice, with_later_input
from coordinator.runtime.api.ledger_reader import no_savepoint
from coordinator.runtime.http.errors import ApiError, json_answer, read_object
from coordinator.runtime.participants.outside_edits import save_outside_edits
from protocol.errors import IllegalName
from protocol.ids import agent_id, participant_id, savepoint_name
from protocol.limits import RENAMES_MAX
from protocol.restore.leaving_out import UNKNOWN_HINT
from protocol.restore.plan import RestorePlan

if TYPE_CHECKING:
    from aiohttp import web

    from coordinator.ledger import Result
    from coordinator.runtime.api.ledger_reader import LedgerReader
    from coordinator.runtime.api.running import RunningCoordinator

WAIT_SECONDS_MAX: Final = 600.0
"""Longest wait for the end of an epoch."""
WAIT_BEYOND_DEADLINE_SECONDS: Final = 15.0
"""Time beyond an epoch's deadline: for a change of leader, and for the last steps of a sealed epoch."""
TURN_NS_MAX: Final = 40 * 10**9
"""Longest wait for an epoch to start. Proxies and other coordinators give up after a minute."""
TURN_BEYOND_PAUSE_NS: Final = 3 * 10**9
"""So long a request without ``wait`` waits for an open epoch."""

MOVES_MAX: Final = 64
"""Agents that one request moves. So many fit into one entry of the log."""
_STATUS_OF: Final = {
    "unknown": 404,
    "not-leader": 503,
    "unknown-outcome": 503,
    "busy": 429,
    "stale-term": 503,
    "malformed": 400,
    "corrupt": 422,
    "no-participant": 404,
    "no-rule": 404,
}
_HINT_OF: Final = {
    "epoch-open": "wait for it; `cleancut epoch list` shows it, and `epoch abort` with its number ends it",
    "too-soon": "try again then, or shorten it: `cleancut policy set --pause 0ms`",
    "no-members": "start a participant first",
    "not-ready": "try again in a moment",
    "unknown-outcome": "look at the list of epochs before you try again",
    "not-placed": "start a participant that hosts them, or one that takes their kind",
    "bad-map": "`epoch state` with the epoch's number lists its agents",
    "not-committed": "`cleancut epoch list` shows the committed ones",
    "epoch-committed": "the store is no longer the backup: `cleancut epoch list` shows what is kept",
    "corrupt": "name an older epoch; `cleancut store check` says what is damaged",
    "sealed": "a sealed epoch commits; it can be aborted only while something keeps it from that",
    "store": "see what the store has: `cleancut doctor`; the epoch goes on by itself when it works again",
    "no-participant": "`cleancut participants` lists them",
    "still-there": "stop it first",
    "still-awaited": "start it again, or give it up first: `cleancut epoch restore latest`",
    "retention-off": "set some: `cleancut policy set --keep-last 100`",
    "name-taken": "take another name, or take this one back first: `cleancut epoch unpin NAME`",
    "full": "take names back that nobody needs: `cleancut epoch unpin NAME`",
}
_POLICY_KEYS: Final[dict[str, type]] = {name: type(value) for name, value in PolicySettings().document().items()}

RULE_KEYS: Final[dict[str, type]] = {name: type(value) for name, value in DEFAULT.document().items()}


class Operations:
    """Handlers that write."""

    def __init__(self, service: RunningCoordinator, reader: LedgerReader) -> None:
        self._service = service
        self._reader = reader

    async def trigger(self, request: web.Request) -> web.Response:
        """Start an epoch. It waits for an open epoch, for the pause and for joins and leaves, and goes before the next periodic one.

        Body:
            reason: Why. It is kept with the epoch.
            wait: true: answer when the epoch has ended.

        Returns:
            201: `views.epoch_full` and ``warnings``: outside edits in workspaces that could not be saved first.

        Refusals:
            epoch-open: Another epoch is still open after 40 s. Without ``wait``: after the pause and 3 s.
            too-soon: The minimum pause after the last epoch is not over after 40 s.
            no-members: No participant is there.
            not-ready: A participant is lost or not connected, or a rollback has failed; or a join, leave or rollback outlasts the wait.
        """
        body = await read_object(request, {"reason": str, "wait": bool})
        wait = body.get("wait", False)
        if self._service.leads:
            warnings: list[str] = await save_outside_edits(self._service.driver.hub)
            short = min(TURN_NS_MAX, self._service.ledger.policy.pause_ns + TURN_BEYOND_PAUSE_NS)
            patience = TURN_NS_MAX if wait or "patient" in request.query else short
            result = demand(await self._service.driver.trigger_epoch(body.get("reason") or "manual", patience))
            number = int(result["epoch"])
        else:
            # In the query, because an older leader refuses a key of the body that it does not know.
            path = "/v1/epochs?patient=1" if wait else ""
            answer = await self._service.forward.pass_on(request, body={**body, "wait": False}, path=path)
            if not wait or answer.status != 201:
                return answer
            number = int(_document(answer)["epoch"])
            warnings = _document(answer).get("warnings", [])
        if wait:
            await self._wait_end(number)
        ledger = self._service.ledger
        record = ledger.epochs.get(number)
        assert record is not None
        return json_answer({**views.epoch_full(record, self._service.live, ledger), "warnings": warnings}, status=201)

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
            reason: Why. It is kept with the epoch.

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
        demand(await self._service.driver.abort_epoch(record.epoch, body.get("reason") or "an operator aborted it"))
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
        result = demand(await self._service.driver.pin_epoch(self._reader.record(request).epoch, name))
        ledger = self._service.ledger
        if ledger.savepoints.get(name) is None:  # somebody has just taken the name back
            raise no_savepoint(ledger, name)
        document = {**views.savepoint(ledger, name), "outcome": result["outcome"]}
        return json_answer(document, status=201 if result["outcome"] == "pinned" else 200)

    async def unpin(self, request: web.Request) -> web.Response:
        """Take a savepoint's name back. The epoch stays for now, as any other.

        Returns:
            ``name``, ``epoch``, and ``names``: those that the epoch still has.
        """
        if not self._service.leads:
            return await self._service.forward.pass_on(request)
        name = _savepoint_name(request.match_info["name"])
        result = await self._service.driver.unpin_epoch(name)
        if not result["ok"] and result["code"] == "unknown":
            raise no_savepoint(self._service.ledger, name)
        demand(result)
        rest = self._service.ledger.savepoints.names_of(result["epoch"])
        return json_answer({"name": name, "epoch": result["epoch"], "names": list(rest)})

    async def forget(self, request: web.Request) -> web.Response:
        """Take a participant off the lists that has left or was given up. It is listed again if it comes back.

        Returns:
            ``participant``: its name.

        Refusals:
            no-participant: No participant of this name is listed.
            still-there: It is running.
            still-awaited: It is lost, and the cluster has not gone on without it yet.
        """
        if not self._service.leads:
            return await self._service.forward.pass_on(request)
        result = demand(await self._service.driver.forget_participant(request.match_info["participant"]))
        return json_answer({"participant": result["participant"]})

    async def restore(self, request: web.Request) -> web.Response:
        """Take the whole cluster back to an epoch.

        Body:
            reason: Why. It is kept with the rollback.
            wait: true: answer when all agents run again.
            moves: Agent -> participant: agents that get another host with it.
            map: Agent of the epoch -> its name from now on.
            allow_unclaimed: true: agents that nobody takes are given up.
            leave_out: Tokens of inputs after the epoch that are not handled again; at most 200.
            leave_out_all: true: no input after the epoch is handled again.

        Returns:
            201 and `views.rollback`.

        Refusals:
            not-placed: No participant that is there hosts or takes an agent, or a move names one that cannot have it.
            not-committed: The epoch is not committed.
            bad-map: The map names an agent that is not in the epoch, or a name that is taken.
            no-later-input: No input after the epoch has one of the tokens.
            left-out-full: The ledger cannot remember more tokens as left out.
            corrupt: The epoch is damaged.
            busy: Another restore that somebody has asked for has not begun yet.
            epoch-committed: The epoch is one of a backup, and a newer one has committed into the store meanwhile.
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
            },
        )
        choice = read_choice(body)
        moves = _moves(body.get("moves", {}))
        renames = read_renames(body.get("map", {}))
        wait = body.get("wait", False)
        name = request.match_info["epoch"]
        if self._service.leads:
            # Only the leader knows what `latest` is: after an operator went further back, it is not the newest committed epoch.
            if name == "start" and renames:
                raise ApiError(400, "bad-map", "the start holds no agents that could have other names")
            if (command := await self._reader.readmission(request)) is not None:
                demand(await self._service.driver.readmit(command))
            epoch = None if name == "latest" else 0 if name == "start" else self._reader.record(request).epoch
            if choice.tokens:
                ledger = self._service.ledger
                plan = RestorePlan(epoch=ledger.lineage.recovery_epoch if epoch is None else epoch, agents=())
                # An epoch that commits meanwhile would have the input. But a restore by number takes renames back.
                if not any(each.renames or each.dropped for each in ledger.lineage.rollbacks_since(plan.epoch)):
                    epoch = plan.epoch
                if problems := (await with_later_input(self._service, plan, choice)).problems():
                    raise ApiError(409, "no-later-input", f"epoch {plan.epoch}: {problems[0]}", UNKNOWN_HINT)
            result = demand(
                await self._service.driver.restore(
                    epoch,
                    body.get("reason") or "an operator asked for it",
                    moves,
                    renames=tuple(sorted(renames.items())),
                    allow_unclaimed=body.get("allow_unclaimed", False),
                    leave_out=choice.named,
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
            *: Any of the [settings of the policy](docs/reference/settings.md#policy) and the [rules of retention](docs/reference/storage.md#rules-of-retention). The others keep their value.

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
            demand(await self._service.driver.change_retention(rules))
        if body or not keep:
            demand(await self._service.driver.change_policy(policy))
        return json_answer(views.policy(self._service.ledger))


def _moves(document: dict[str, Any]) -> tuple[tuple[str, str], ...]:
    """Checked (agent, participant) pairs."""
    if len(document) > MOVES_MAX:
        raise ApiError(400, "too-many", f"{len(document)} moves; at most {MOVES_MAX} are taken")
    try:
        return tuple(sorted((str(agent_id(agent)), str(participant_id(name))) for agent, name in document.items()))
    except IllegalName as error:
        raise ApiError(400, "bad-name", str(error)) from None


def read_renames(document: dict[str, Any]) -> dict[str, str]:
    """Checked names: agent of the epoch -> its name from then on."""
    if len(document) > RENAMES_MAX:
        raise ApiError(400, "too-many", f"{len(document)} agents are mapped; at most {RENAMES_MAX} can be")
    try:
        return {str(agent_id(old)): str(agent_id(new)) for old, new in document.items()}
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


def demand(result: Result) -> Result:
    """Return a result that is ok. Raise a refusal, with the ledger's code and sentence.

    Refusals:
        busy: The same is being done already.
        unknown: There is no such epoch.
        unknown-outcome: Another coordinator leads now, and it is not known whether it was done.
    """
    if result["ok"]:
        return result
    code = str(result["code"])
    raise ApiError(_STATUS_OF.get(code, 409), code, str(result["sentence"]), _HINT_OF.get(code, ""))


def add_write_routes(app: web.Application, service: RunningCoordinator, reader: LedgerReader) -> None:
    """`POST` and `PUT`."""
    writes = Operations(service, reader)
    app.router.add_post("/v1/epochs", writes.trigger)
    app.router.add_post("/v1/epochs/{epoch}/restore", writes.restore)
    app.router.add_post("/v1/epochs/{epoch}/abort", writes.abort)
    app.router.add_post("/v1/epochs/{epoch}/pin", writes.pin)
    app.router.add_delete("/v1/savepoints/{name}", writes.unpin)
    app.router.add_delete("/v1/participants/{participant}", writes.forget)
    app.router.add_put("/v1/policy", writes.set_policy)
