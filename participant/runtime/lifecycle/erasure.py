"""A participant's part in ``cleancut agent erase``. `coordinator.runtime.api.erasure` describes the protocol.

Only data from before the cut of the request's epoch is erased. That epoch does not contain the agent, so recovery
needs none of it, and a new agent with the same name loses nothing. Each phase searches for what is left,
so it can be interrupted and repeated.
"""

from __future__ import annotations

import asyncio
import shutil
from collections import Counter
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, cast

from participant.agents.steps.erasure import erased
from participant.effects.entries import Kind, State
from participant.logs.erasure import ErasableLog, InputEraser
from participant.logs.inputs import TokensRecord, encode_record, numbered
from participant.runtime.persistence.ledgers.view import LedgerView, Selection
from participant.runtime.workspaces.erasure import erase_folders
from participant.runtime.workspaces.pages import pages_to_erase
from protocol.agent_selection import AgentNames, AgentPattern
from protocol.errors import Refused, SnapshotError
from protocol.system.folder import WORKSPACES_NAME

if TYPE_CHECKING:
    from collections.abc import Callable

    from participant.runtime.api.ingress.input_log import InputLog
    from participant.runtime.api.ingress.replies import Replies
    from participant.runtime.cluster.control.retention import Retention
    from participant.runtime.execution.history import Recorder
    from participant.runtime.execution.sleep.sleepers import Sleepers
    from participant.runtime.execution.steps.runner import StepRunner
    from participant.runtime.execution.turn_log.log import TurnLog
    from participant.runtime.persistence.epochs.key_upkeep import KeyUpkeep
    from participant.runtime.persistence.postgres.erasure import DepartedLog
    from participant.runtime.persistence.postgres.folder import DatabaseFolder
    from participant.runtime.shared.core import Core
    from participant.runtime.shared.resources import Resources
    from participant.runtime.workspaces.service import WorkspaceService
    from protocol.control.operator_requests import EraseAgent

_POLL_SECONDS: Final = 4.0
"""A phase may outlast the time limit of a request. The leader then asks again."""
_COMMIT_SECONDS: Final = 10.0
_RUNS_MAX: Final = 16
"""Erasures whose progress is kept. An older one starts over after an election."""


@dataclass
class _Findings:
    counts: Counter[str] = field(default_factory=Counter)
    problems: list[str] = field(default_factory=list)
    logs: list[str] = field(default_factory=list)
    """Departed participants whose logs were searched."""
    folders: dict[str, str] = field(default_factory=dict)
    """See `erase_folders`."""
    has_workspace: bool = False
    """Whether the agent's kind has one, so that its former hosts may have folders too."""
    agents: list[str] = field(default_factory=list)
    """Those that match the pattern."""
    existing: list[str] = field(default_factory=list)
    """Agents that are not forgotten. If there are any, nothing was counted or erased."""
    holders: list[int] = field(default_factory=list)
    """Epochs with the agents' data."""


@dataclass(kw_only=True)
class Erasure:
    """Runs the phases that the leader requests, one at a time."""

    core: Core
    resources: Resources
    inputs: InputLog | None
    turn_log: TurnLog | None
    steps: StepRunner | None
    key_upkeep: KeyUpkeep
    replies: Replies
    sleepers: Sleepers
    retention: Retention
    history: Recorder
    workspaces: Callable[[], WorkspaceService | None]
    """Returns None if the running code has no workspaces."""
    _jobs: dict[EraseAgent, asyncio.Task[dict[str, Any]]] = field(default_factory=dict)
    _progress: dict[str, str] = field(default_factory=dict)
    _lock: asyncio.Lock = field(default_factory=asyncio.Lock)

    async def answer(self, request: EraseAgent) -> dict[str, Any]:
        """Start a phase or continue to wait for it. Returns its findings, or ``pending``."""
        if request.phase == "progress":
            return {"progress": self._keep_progress(request)}
        if request not in self._jobs:
            self._jobs[request] = self.core.tasks.spawn(self._run(request), name="erase an agent")
        job = self._jobs[request]
        await asyncio.wait({job}, timeout=_POLL_SECONDS)
        if not job.done():
            return {"pending": True}
        self._jobs.pop(request, None)
        return job.result()

    async def _run(self, request: EraseAgent) -> dict[str, Any]:
        findings = _Findings()
        try:
            async with self._lock:
                await self._run_phase(request, findings)
        except (SnapshotError, OSError) as error:
            findings.problems.append(str(error))
        return vars(findings)

    async def _run_phase(self, request: EraseAgent, findings: _Findings) -> None:
        if request.phase in {"check", "search"}:
            await asyncio.to_thread(self._search_epochs, request, findings)
            return
        if request.epoch:
            await self._wait_committed(request)
        if request.phase == "find":
            findings.agents = sorted(await self._find(AgentPattern(request.pattern), request))
        elif request.phase == "purge":
            await self._purge_log(request)
        elif request.phase == "folders":
            await self._visit_folders(request, findings)
        else:
            findings.existing = list(filter(self._exists, request.agents))
            if not findings.existing:
                await self._visit_all(request, findings)

    def _keep_progress(self, request: EraseAgent) -> str:
        if request.progress:
            self._progress[request.run] = request.progress
            if len(self._progress) > _RUNS_MAX:
                del self._progress[next(iter(self._progress))]
        return self._progress.get(request.run, "")

    def _search_epochs(self, request: EraseAgent, findings: _Findings) -> None:
        from protocol.offline.agent_traces import AgentTraces

        agents = AgentPattern(request.pattern) if request.pattern else AgentNames(request.agents)
        traces = AgentTraces(self.resources.store, agents)
        if request.phase == "check":
            findings.existing = sorted(traces.existing(request.epoch))
        else:
            findings.holders = traces.holders(request.retained)
            findings.agents = sorted(traces.found)

    async def _find(self, pattern: AgentPattern, request: EraseAgent) -> set[str]:
        """Return the matching agents that have input or steps here."""
        eraser = InputEraser(pattern)
        await self._count_inputs(eraser)
        for log in (await asyncio.to_thread(self._departed_logs, request)).values():
            await asyncio.to_thread(log.count_inputs, eraser)
        if self.steps is None:
            return eraser.targets
        with_steps = await self.steps.search(
            lambda view: {entry.agent for entry in view.all() if entry.agent in pattern}
        )
        return eraser.targets | with_steps

    async def _count_inputs(self, eraser: InputEraser) -> int:
        log = self.resources.log
        if log is None or self.inputs is None:
            return 0
        records = numbered(log.inputs.read(), log.inputs.where)
        return await asyncio.to_thread(lambda: sum(eraser.selects(*item) for item in records))

    def _exists(self, agent: str) -> bool:
        roster = self.core.roster
        return roster.get(agent) is not None or agent in roster.backlog or agent in self.sleepers.asleep

    async def _wait_committed(self, request: EraseAgent) -> None:
        """Wait for the news that the epoch has committed, which the leader's request may have overtaken."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + _COMMIT_SECONDS
        while self.core.machine.incarnation == request.incarnation and loop.time() < deadline:
            if self.retention.committed_epoch >= request.epoch:
                return
            await asyncio.sleep(0.01)
        raise _interrupted(request)

    async def _visit_all(self, request: EraseAgent, findings: _Findings) -> None:
        """Count the agent's data, and erase it unless this is a preview."""
        await self._visit_folders(request, findings)
        await self._visit_files(request, findings)
        await self._visit_inputs(request, findings)
        await self._visit_steps(request, findings)
        await asyncio.to_thread(self._visit_departed_logs, request, findings)
        if request.phase == "erase":
            self._hide_history(request)
            self.replies.evict(frozenset(request.agents))
            await self.key_upkeep.purge()
            await self.sleepers.purge_deleted()

    def _hide_history(self, request: EraseAgent) -> None:
        """Record tombstones, because an agent that was dropped with its kind or by a restore has none."""
        if self.core.id == min(request.members, default=self.core.id):
            for agent in request.agents:
                self.history.hide(agent, request.epoch - 1)

    async def _visit_folders(self, request: EraseAgent, findings: _Findings) -> None:
        if (workspaces := self.workspaces()) is not None:
            for agent in request.agents:
                findings.has_workspace |= bool(workspaces.fields_of(agent))
                findings.folders |= await erase_folders(workspaces, agent, delete=request.phase == "folders")

    async def _visit_files(self, request: EraseAgent, findings: _Findings) -> None:
        folder = self.resources.folder
        if folder is None or not await asyncio.to_thread(folder.has, WORKSPACES_NAME):
            return
        files = folder.files(WORKSPACES_NAME, wait=False)
        selected = pages_to_erase(await asyncio.to_thread(files.names), request.agents, request.epoch or None)
        findings.counts["file_saves"] += len(selected.owned)
        if request.phase == "preview":
            return
        if (workspaces := self.workspaces()) is not None:
            # It finds unlinked content itself, under a lock: another agent may be about to link some.
            await asyncio.to_thread(workspaces.pages.remove, selected.owned)
        else:
            await asyncio.to_thread(files.remove, selected.names())

    async def _visit_inputs(self, request: EraseAgent, findings: _Findings) -> None:
        log = self.resources.log
        if log is None or self.inputs is None:
            return
        if request.phase == "preview":
            findings.counts["messages"] += await self._count_inputs(InputEraser(AgentNames(request.agents)))
            return
        position = self.inputs.position_of(request.epoch)
        if position is None or not self.inputs.takes_input:
            raise _interrupted(request)
        backend = cast("ErasableLog", log.home)
        backend.seal()
        await log.inputs.append_durably(encode_record(TokensRecord(())))
        eraser = InputEraser(AgentNames(request.agents), position)
        await asyncio.to_thread(backend.erase_inputs, eraser)
        findings.counts["messages"] += eraser.count

    async def _visit_steps(self, request: EraseAgent, findings: _Findings) -> None:
        steps = self.steps
        if steps is None:
            return
        agents = frozenset(request.agents)
        # For several agents, one pass over the ledger is cheaper than a query for each.
        only = request.agents[0] if len(agents) == 1 else ""

        def select(view: LedgerView) -> dict[str, Kind]:
            selected = {}
            entries = view.of_agent(only) if only else view.all()
            for entry in entries:
                if entry.agent not in agents:
                    continue
                is_newer = request.phase == "erase" and entry.assignments[-1].after >= request.epoch
                # In a shared ledger, only the claimer knows whether a step is still running.
                is_foreign = entry.participant != self.core.id and entry.participant in request.members
                if not (is_newer or (is_foreign and entry.state is State.CLAIMED)) and erased(entry) != entry:
                    selected[entry.token] = entry.kind
            return selected

        kinds = await steps.search(select, Selection(only))
        # Forgetting an agent does not stop its steps, and each will still record a result.
        findings.problems += (f"step {token} is still running" for token in kinds if token in steps.running)
        tokens = [token for token in kinds if token not in steps.running]
        count = sum(kinds[token] is not Kind.REPLAY_HISTORY for token in tokens)
        findings.counts["shared_steps" if steps.backend.shared else "steps"] += count
        if request.phase == "erase":
            await steps.retention.erase(agents, tokens, erased)

    def _departed_logs(self, request: EraseAgent) -> dict[str, DepartedLog]:
        """Return the logs in the database that have no running owner, if this is the first member with a log there."""
        if self.resources.shared_log is None:
            return {}
        from participant.runtime.persistence.postgres.erasure import DepartedLog, cluster_logs

        database = cast("DatabaseFolder", self.resources.shared_log).database
        logs = cluster_logs(database)
        if min(logs.keys() & set(request.members), default="") != self.core.id:
            return {}
        return {name: DepartedLog(database, logs[name]) for name in sorted(logs.keys() - set(request.members))}

    def _visit_departed_logs(self, request: EraseAgent, findings: _Findings) -> None:
        agents = AgentNames(request.agents)
        for participant, log in self._departed_logs(request).items():
            pages = pages_to_erase(log.files(WORKSPACES_NAME), request.agents, None)
            findings.logs.append(participant)
            findings.counts["messages"] += log.count_inputs(InputEraser(agents))
            findings.counts["file_saves"] += len(pages.owned)
            if request.phase == "preview":
                continue
            log.erase_records(InputEraser(agents))
            log.remove_files(WORKSPACES_NAME, pages.names())
            has_files = pages_to_erase(log.files(WORKSPACES_NAME), request.agents, None).owned
            if has_files or log.count_inputs(InputEraser(agents)) or log.has_turns_of(request.agents):
                findings.problems.append(f"the log of {participant} is still needed: start a worker with that id")

    async def _purge_log(self, request: EraseAgent) -> None:
        log = self.resources.log
        folder = self.resources.folder
        if log is None or folder is None:
            return
        covered = 0 if self.turn_log is None else await self.turn_log.covered_by(request.epoch)
        if covered is None:
            raise _interrupted(request)
        await asyncio.to_thread(cast("ErasableLog", log.home).purge, covered + 1)
        # These are copies of the whole log, kept only for inspection after damage.
        for copy in list(folder.path.glob("turns.damaged-*")):
            await asyncio.to_thread(shutil.rmtree, copy)


def _interrupted(request: EraseAgent) -> Refused:
    return Refused("not-running", f"it has joined, restarted or rolled back since epoch {request.epoch} started")
