"""The route that erases a forgotten agent's data.

The leader stores no progress. Every step is idempotent, so an interrupted erasure is simply requested again.

1. *Preview*: every participant counts what it has. Any of them may have hosted the agent, or accepted its input.
2. An epoch is taken, and checked not to contain the agent. From then on, recovery needs none of the agent's data.
3. *Erase*: participants remove the agent's inputs, step contents, replies and saved files from before that epoch.
4. A second epoch is taken. It lacks the replies, and covers all turn records that share a file with the agent's.
5. *Purge*: participants delete the turn and step records that their logs no longer need.
6. *Folders*, on request: participants delete the workspace folders that were the agent's alone.
7. The collector removes the agent's history, and all unreferenced chunks.

Epochs are immutable, so the older ones are reported instead of changed. The collector removes the rest when they
expire (`coordinator.runtime.collector.erasures`).
"""

from __future__ import annotations

import asyncio
import secrets
from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec.structs import replace

from coordinator.leader.events import CollectRequested
from coordinator.retention import Expiry, expiries
from coordinator.runtime.api.operations import TURN_NS_MAX, require_accepted
from coordinator.runtime.api.retention import COLLECT_SECONDS_MAX
from coordinator.runtime.api.routing import checked_agent
from coordinator.runtime.collector.erasures import put_reminders
from coordinator.runtime.http.errors import ApiError, json_answer, read_object
from protocol.control.operator_requests import EraseAgent
from protocol.errors import StoreError

if TYPE_CHECKING:
    from aiohttp import web

    from coordinator.ledger import ParticipantRecord
    from coordinator.runtime.api.operator_requests import OperatorRequests
    from coordinator.runtime.api.running import RunningCoordinator

_CONCURRENCY: Final = 8
_EPOCH_SECONDS_MAX: Final = 600.0


class _Findings(msgspec.Struct):
    """One participant's response to `EraseAgent`."""

    pending: bool = False
    exists: bool = False
    counts: dict[str, int] = {}
    problems: list[str] = []
    logs: list[str] = []
    folders: dict[str, str] = {}
    """Workspace folder -> why it is protected from deletion, or ""."""
    has_workspace: bool = False


class _Folder(msgspec.Struct):
    participant: str
    path: str
    protected: str
    deleted: bool


class AgentErasure:
    """Handler for ``POST /v1/agents/{agent}/erase``."""

    def __init__(self, service: RunningCoordinator, asking: OperatorRequests) -> None:
        self._service = service
        self._asking = asking

    async def erase(self, request: web.Request) -> web.Response:
        """Permanently [erase](docs/reference/erasure.md) the data of a forgotten agent. It is safe to repeat.

        Body:
            dry_run: true: only report what would be erased.
            delete_folders: true: also delete its workspace folders, except shared and adopted ones.

        Returns:
            `erasure_report`.

        Refusals:
            not-forgotten: The agent exists, or has undelivered messages or outputs.
            not-ready: A participant is lost or not connected, so no epoch can be taken.
        """
        agent = checked_agent(request.match_info["agent"])
        if not self._service.leads:
            return await self._service.forward.pass_on(request, seconds_max=COLLECT_SECONDS_MAX)
        body = await read_object(request, {"dry_run": bool, "delete_folders": bool})
        try:
            return json_answer(await self._run(agent, **body))
        except StoreError as error:
            raise ApiError(503, "not-erased", f"the store has failed: {error}", "run the command again") from None

    async def _run(self, agent: str, *, dry_run: bool = False, delete_folders: bool = False) -> dict[str, Any]:
        from protocol.offline.agent_traces import AgentTraces

        service = self._service
        traces = AgentTraces(service.store, agent)
        query = EraseAgent(agent=agent, phase="preview", run=secrets.token_hex(8))
        counted = reached = await self._ask_all(query)
        problems = _problems(counted)
        deleted: dict[str, _Findings] = {}
        if not dry_run:
            query = await self._after_new_epoch(replace(query, phase="erase"))
            if await asyncio.to_thread(traces.exists_in, query.epoch):
                raise _not_forgotten(agent)
            reached = await self._ask_all(query)
            purged = await self._ask_all(await self._after_new_epoch(replace(query, phase="purge")))
            problems = _problems(reached) + _problems(purged)
            problems += (f"{name}: it joined or left meanwhile" for name in sorted(reached.keys() ^ purged.keys()))
            # After a problem, one of the agent's steps may still be writing to its folder.
            if delete_folders and not problems:
                deleted = await self._delete_folders(query, reached)
                problems = _problems(deleted)
        kept = [record.epoch for record in service.ledger.retirement.kept()]
        holders = await asyncio.to_thread(traces.holders, kept)
        if not dry_run:
            await asyncio.to_thread(put_reminders, service.store, kept, holders)
            problems += await self._collect()
        searched = set(reached)
        # A departed worker's log is in the database, but its workspace folders are on its own disk.
        if not any(findings.has_workspace or findings.counts.get("file_saves") for findings in counted.values()):
            searched.update(*(findings.logs for findings in reached.values()))
        absent = [record.id for record in service.ledger.participants.listed() if record.id not in searched]
        folders = _folders(reached, deleted)
        epochs = _retained_epochs(service, holders)
        return erasure_report(agent, list(counted.values()), epochs, problems, absent, folders=folders, dry_run=dry_run)

    async def _ask_all(self, query: EraseAgent) -> dict[str, _Findings]:
        """Run one phase at all live participants, and return their findings by id."""
        live = [record for record in self._service.ledger.participants.all() if record.live]
        query = replace(query, members=tuple(record.id for record in live))
        slots = asyncio.Semaphore(_CONCURRENCY)

        async def ask(record: ParticipantRecord) -> _Findings:
            async with slots:
                return await self._ask(record, query)

        answers = await asyncio.gather(*map(ask, live))
        if any(findings.exists for findings in answers):
            raise _not_forgotten(query.agent)
        return dict(zip(query.members, answers, strict=True))

    async def _ask(self, record: ParticipantRecord, query: EraseAgent) -> _Findings:
        findings = _Findings(pending=True)
        while findings.pending:
            answer = await self._asking.try_asking(record, query)
            try:
                findings = msgspec.convert(answer.document, _Findings)
            except msgspec.ValidationError:
                findings = _Findings(problems=[answer.why])
        return findings

    async def _delete_folders(self, query: EraseAgent, found: dict[str, _Findings]) -> dict[str, _Findings]:
        """Ask the participants that have found folders, one at a time, because they may share a disk."""
        query = replace(query, phase="folders")
        records = self._service.ledger.participants.all()
        having = [record for record in records if record.id in found and found[record.id].folders]
        return {record.id: await self._ask(record, query) for record in having}

    async def _after_new_epoch(self, query: EraseAgent) -> EraseAgent:
        """Take an epoch, and return the query with its number once it has committed."""
        service = self._service
        # The reason is stored, so it omits the agent's name.
        number = int(require_accepted(await service.driver.trigger_epoch("erasure", TURN_NS_MAX))["epoch"])

        def ended() -> bool:
            record = service.ledger.epochs.get(number)
            return record is None or not record.open

        await service.changes.wait_until(ended, _EPOCH_SECONDS_MAX)
        record = service.ledger.epochs.get(number)
        if record is None or not record.kept:
            hint = f"see `cleancut epoch why {number}`, and run the command again"
            raise ApiError(503, "not-erased", f"the erasure needs epoch {number}, which is not available", hint)
        return replace(query, epoch=number, incarnation=record.incarnation)

    async def _collect(self) -> list[str]:
        """Run a thorough garbage collection. Returns the reason if it failed."""
        result = await self._service.driver.ask(
            lambda name: CollectRequested(request=name, dry_run=False, rules=None, thorough=True, give_up=frozenset()),
            COLLECT_SECONDS_MAX,
        )
        try:
            require_accepted(result)
        except ApiError as error:
            return [f"the store was not cleaned up: {error.message}"]
        return []


def _retained_epochs(service: RunningCoordinator, epochs: list[int]) -> list[tuple[int, Expiry, str]]:
    ledger = service.ledger
    rules = ledger.state.retention_in_force
    expiry = expiries(rules, {record.epoch: record.started_at for record in ledger.retirement.kept()})
    held = dict.fromkeys(epochs, "the policy keeps all epochs") if rules.keep_all else ledger.retirement.protected()
    return [(epoch, expiry[epoch], held.get(epoch, "")) for epoch in epochs if epoch in expiry]


def retained_epoch(epoch: int, expiry: Expiry, held: str) -> dict[str, Any]:
    """An epoch that still holds an erased agent's data. It expires when all three conditions are met."""
    return {
        "epoch": epoch,  # its number
        "after_epochs": expiry.after_epochs,  # how many more epochs must be taken
        "not_before_ms": expiry.not_before_ms,  # the earliest time, if epochs continue; 0: any time
        "held": held,  # what else keeps it, such as a savepoint; empty: nothing
    }


def _folders(found: dict[str, _Findings], deleted: dict[str, _Findings]) -> list[_Folder]:
    folders = []
    for participant, findings in found.items():
        outcome = deleted.get(participant)
        for path, protection in findings.folders.items():
            if outcome is None or outcome.problems:
                folders.append(_Folder(participant, path, protection, deleted=False))
            else:
                # A folder is missing from the outcome if another participant on that disk has deleted it.
                remaining = outcome.folders.get(path, "")
                folders.append(_Folder(participant, path, remaining, deleted=not remaining))
    return folders


def workspace_folder(folder: _Folder) -> dict[str, Any]:
    """A workspace folder of an erased agent."""
    return {
        "participant": folder.participant,  # on whose disk it is
        "path": folder.path,  # its absolute path
        "protected": folder.protected,  # why `delete_folders` leaves it; empty: it does not
        "deleted": folder.deleted,  # whether this request has deleted it
    }


def erasure_report(
    agent: str,
    counted: list[_Findings],
    epochs: list[tuple[int, Expiry, str]],
    problems: list[str],
    absent: list[str],
    *,
    folders: list[_Folder],
    dry_run: bool,
) -> dict[str, Any]:
    """What an erasure has found, and what remains."""
    # Every participant counts the same entries of a shared effect ledger.
    shared_steps = max((findings.counts.get("shared_steps", 0) for findings in counted), default=0)
    return {
        "agent": agent,  # its id
        "dry_run": dry_run,  # whether nothing was changed
        "messages": _total(counted, "messages"),  # logged inputs to the agent
        "steps": int(_total(counted, "steps") + shared_steps),  # its steps and questions that had content
        "file_saves": _total(counted, "file_saves"),  # saves of its workspaces
        "folders": [workspace_folder(folder) for folder in folders],  # its workspace folders
        "epochs": [retained_epoch(*holder) for holder in epochs],  # those that still hold its data
        "problems": problems,  # why the erasure is incomplete; empty: it is complete
        "absent": absent,  # former participants whose own disks could not be searched
    }


def _total(counted: list[_Findings], name: str) -> int:
    return sum(findings.counts.get(name, 0) for findings in counted)


def _problems(answers: dict[str, _Findings]) -> list[str]:
    return [f"{name}: {problem}" for name, findings in answers.items() for problem in findings.problems]


def _not_forgotten(agent: str) -> ApiError:
    message = f"{agent} exists, or has undelivered messages or outputs"
    hint = (
        f"run `cleancut agent forget {agent}` first. If you have erased it and this is a new agent of that name, "
        "the old data expires with its epochs"
    )
    return ApiError(409, "not-forgotten", message, hint)
