"""``POST /v1/epochs/{epoch}/check``: a dry run of a restore.

The leader reads the epoch from the store, and queries every connected participant for its agent classes and for the
outputs and steps since the epoch. If a participant does not respond in time, the leader falls back on its registration
data and adds a note.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from time import monotonic
from typing import TYPE_CHECKING, Any, Final

import msgspec

from coordinator.ledger.records import EpochRecord
from coordinator.ledger.shards import placed_shards
from coordinator.runtime.api.later_input import (
    INPUT_SECONDS_MAX,
    check_input,
    guarded_logs,
    lacking_input,
    may_reorder,
    read_choice,
    require_cancellations,
    run_since,
    with_later_input,
)
from coordinator.runtime.api.sources import current_sources
from coordinator.runtime.http.errors import ApiError, json_answer, read_object
from protocol.control.messages import Inspect, Inspected
from protocol.epochs.digests import manifest_key
from protocol.epochs.documents import decode_manifest
from protocol.epochs.stored import read_outline
from protocol.errors import IllegalName, ObjectCorrupt, ObjectMissing
from protocol.ids import Epoch, agent_id
from protocol.limits import MANIFEST_BYTES_MAX, RENAMES_MAX
from protocol.offline.reader import EpochReader
from protocol.offline.sources import positions_in
from protocol.previews import Consequence, counted
from protocol.restore.damage import Damage, check_epoch
from protocol.restore.leaving_out import MISSING_HINT
from protocol.restore.plan import AgentCode, AgentFate, RestorePlan, restore_plan, saved_agents
from protocol.restore.renames import rename_problem, renamed_epoch
from protocol.shards import Shards, whole_kind

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from aiohttp import web

    from coordinator.ledger import ParticipantRecord
    from coordinator.runtime.api.ledger_reader import LedgerReader
    from coordinator.runtime.api.running import RunningCoordinator
    from protocol.epochs.manifest import Manifest
    from protocol.restore.plan import Outside, SavedAgent

    _Read = tuple[Manifest, list[SavedAgent], Damage, dict[str, int]]

ANSWER_SECONDS_MAX: Final = 40.0
"""Generous, because participants decode the epoch's agent states."""
_BEFORE_RESTORE_SECONDS: Final = 10.0
"""Shorter, because a participant that hangs may be the reason for the restore."""
READ_SECONDS_MAX: Final = 60.0
SAMPLES_PACKS_SECONDS: Final = 0.5
"""Time budget for reading packs in a sampled check. A user is waiting, so only the newest are read."""
CHECK_SECONDS_MAX: Final = ANSWER_SECONDS_MAX + READ_SECONDS_MAX + INPUT_SECONDS_MAX + 5


class RestoreChecks:
    """Handler for restore checks."""

    def __init__(self, service: RunningCoordinator, reader: LedgerReader) -> None:
        self._service = service
        self._reader = reader

    async def check(self, request: web.Request) -> web.Response:
        """Preview what restoring an epoch would do to each agent. Nothing is changed.

        Body:
            allow_unclaimed: true: do not count agents that no participant can host as problems.
            messages: false: do not inspect in-flight messages.
            map: Agent id in the epoch -> its new id.
            brief: true: omit agents that are restored unchanged, and list at most 100 of the others.
            samples: true: read only some sleeping agents of each kind, state version and set of fields, as a restore
                does.
            inputs: true: list the input that came after the epoch. The next two imply it.
            leave_out: Tokens of inputs after the epoch that are not handled again; at most 200.
            leave_out_all: true: no input after the epoch is handled again.
            allow_reordering: true: accept that an agent gets its later input in another order.
            allow_lost_cancellations: true: accept that tasks whose cancellations are forgotten run again.

        Returns:
            `protocol.restore.plan.RestorePlan`, ``counts`` by fate, ``problems``: a list of sentences, and ``ok``.
        """
        body = await read_object(
            request,
            {
                "allow_unclaimed": bool,
                "messages": bool,
                "map": dict,
                "brief": bool,
                "samples": bool,
                "inputs": bool,
                "leave_out": list,
                "leave_out_all": bool,
                "allow_reordering": bool,
                "allow_lost_cancellations": bool,
            },
        )
        choice = read_choice(body)
        samples = body.get("samples", False)
        renames = read_renames(body.get("map", {}))
        service = self._service
        if not service.leads:
            return await service.forward.pass_on(request, body=body, seconds_max=CHECK_SECONDS_MAX)
        if choice and request.match_info["epoch"] == "start":
            guarded = guarded_logs(service, 0, choice)
            plan = await with_later_input(service, await check_input(service, 0), choice, guarded)
            return json_answer(with_preview(service, plan).document())
        record = await self._reader.readmission(request) or self._reader.record(request)
        if isinstance(record, EpochRecord) and not record.kept:
            raise ApiError(409, "not-committed", f"epoch {record.epoch} is {record.fate}: it cannot be restored")
        require_cancellations(service, record.epoch, choice)
        plan, _ = await self._plan(
            record.epoch,
            record.manifest,
            renames,
            samples=samples,
            messages=body.get("messages", True),
            allow_unclaimed=body.get("allow_unclaimed", False),
        )
        if not body.get("allow_unclaimed"):
            plan = self._with_withdrawn_kinds(plan)
        # A departed host's input is replayed later by a recovery worker, so always show it in the preview.
        gone = any(host.may_have_shared_log and not host.live for host in run_since(service, record.epoch))
        guarded = guarded_logs(service, record.epoch, choice)
        if choice or gone or guarded or body.get("inputs") or may_reorder(service, record.epoch, choice):
            plan = await with_later_input(service, plan, choice, guarded)
        plan = with_preview(service, await self._with_sources(plan, record.manifest))
        return json_answer(
            plan.document(allow_unclaimed=body.get("allow_unclaimed", False), brief=body.get("brief", False))
        )

    async def _with_sources(self, plan: RestorePlan, digest: str) -> RestorePlan:
        """Add a note for each log that is read again. Its records are not input, so they cannot be left out."""
        splits = [split for split in current_sources(self._service).splits if split.offset is not None]
        if not splits:
            return plan
        store = self._service.store
        saved = await self._service.driver.in_thread(
            lambda: positions_in(store, read_outline(store, plan.epoch, expected=digest)), READ_SECONDS_MAX
        )
        in_epoch = {(position.source, position.split): position.records for position in saved.sources}
        again = Counter[str]()
        for split in splits:
            again[split.source] += max(0, split.records - in_epoch.get((split.source, split.split), 0))
        notes = (
            f"the source {source} goes back too, and reads {counted(count, 'record')} again, plus any that follow. "
            "They are handled even if all later input is left out"
            for source, count in again.items()
        )
        return msgspec.structs.replace(plan, notes=(*notes, *plan.notes))

    def _with_withdrawn_kinds(self, plan: RestorePlan) -> RestorePlan:
        """Add the kinds that have lost their hosts since the epoch. They block a restore, even without agents in it."""
        ledger = self._service.ledger
        live = [host for host in ledger.participants.all() if host.live]
        if not live:
            return plan
        stay_suspended = Shards.union(part.shards for part in ledger.handovers.surviving(plan.epoch))
        kinds = set((placed_shards(ledger.state) - stay_suspended).kinds)
        kinds.difference_update(ledger.state.retired_kinds or (), *(host.hosts for host in live))
        kinds.difference_update(line.agent.partition("/")[0] for line in plan.of("unclaimed"))
        reason = "nobody hosts this kind any more, and later input may be addressed to it"
        lines = [AgentFate(agent=whole_kind(kind), fate="unclaimed", reason=reason) for kind in kinds]
        return msgspec.structs.replace(plan, agents=tuple(sorted((*plan.agents, *lines), key=lambda line: line.agent)))

    async def require_restorable(
        self, epoch: int | None, renames: Mapping[str, str], moves: Mapping[str, str], *, allow_unclaimed: bool
    ) -> tuple[AgentFate, ...]:
        """Refuse a restore that would fail at a participant. None is the latest epoch. Works only on the leader.

        Returns the agents that no participant can host, as far as they were checked.

        The leader's state machine checks the rest before it stops any agent: placement and damage.
        """
        ledger = self._service.ledger
        if epoch is None:
            epoch = ledger.lineage.recovery_epoch
            if any(rollback.renames or rollback.dropped for rollback in ledger.lineage.rollbacks_since(epoch)):
                return ()  # The restore repeats these changes, and the check would not.
        record = ledger.state.epochs.get(epoch)
        unfit: Mapping[str, str] = {}
        if not epoch:
            plan = await check_input(self._service, epoch)
        elif record is None or not record.kept:
            return ()
        else:
            try:
                plan, unfit = await self._plan(
                    epoch,
                    record.manifest,
                    renames,
                    moves=moves,
                    samples=True,
                    messages=False,
                    seconds=_BEFORE_RESTORE_SECONDS,
                )
            except ObjectCorrupt, ObjectMissing:
                return ()  # The state machine records the damage, and may fall back to an older epoch.
        if plan.missing_input:
            problem = f"the log of {plan.missing_input[0]} no longer has all input that came after it"
            raise ApiError(409, "input-missing", f"the epoch cannot be restored: {problem}", MISSING_HINT)
        # The state machine needs no host for a retired kind, and cannot see whether the epoch has agents of it.
        retired = ledger.state.retired_kinds or ()
        dropped = [line.agent for line in plan.of("unclaimed") if line.agent.partition("/")[0] in retired]
        if dropped and not allow_unclaimed:
            hint = "start a participant that hosts its kind, or discard its agents with allow_unclaimed"
            raise ApiError(409, "not-placed", f"the epoch cannot be restored: no host for {dropped[0]}", hint)
        if unfit:
            agent = min(unfit)
            hint = "nothing was touched; start participants with the right code and sinks"
            raise ApiError(409, "incompatible", f"the epoch cannot be restored: {agent}: {unfit[agent]}", hint)
        return plan.of("unclaimed")

    async def _plan(
        self,
        epoch: int,
        digest: str,
        renames: Mapping[str, str],
        *,
        samples: bool,
        messages: bool,
        allow_unclaimed: bool = False,
        moves: Mapping[str, str] | None = None,
        seconds: float = ANSWER_SECONDS_MAX,
    ) -> tuple[RestorePlan, dict[str, str]]:
        """Return the plan, and the participants' reasons for each agent that they cannot load."""
        service = self._service
        suspended = frozenset(service.ledger.state.suspended_agents())
        live = [
            msgspec.structs.replace(host, agents=(*host.agents, *sorted(suspended.intersection(host.declared))))
            for host in service.ledger.participants.all()
            if host.live
        ]
        # Shards that nobody has now are checked by the first host of their kind.
        free = Shards.all_of(kind for host in live for kind in host.hosts) - Shards.union(host.shards for host in live)
        for host in live:
            host.shards |= free & Shards.all_of(host.hosts)
            free -= host.shards
        parts = () if renames or allow_unclaimed else service.ledger.handovers.surviving(epoch)
        suspended_shards = Shards.union(part.shards for part in parts) - Shards.union(host.shards for host in live)
        manifest, saved, damage, unread = await self._read(
            epoch, digest, suspended_shards, messages=messages, samples=samples
        )
        shares = _shares([agent for member in manifest.members for agent in member.agents], live, renames, moves or {})
        answers = await asyncio.gather(
            *(self._inspect(host, manifest, shares[host.id], seconds, samples=samples) for host in live)
        )
        gathered = _Gathered(live, answers)
        problem = rename_problem(
            renames,
            [agent for member in manifest.members for agent in member.agents],
            gathered.here,
            placed_shards(service.ledger.state),
        )
        if problem:
            raise ApiError(409, "bad-map", problem, f"`cleancut epoch state {epoch}` lists its agents")
        if epoch < (horizon := service.ledger.state.horizon):
            gathered.notes.append(
                f"steps and outputs between epochs {epoch} and {horizon} are forgotten by retention: "
                "outputs may be delivered again, and unknown steps are resolved or in doubt until the gap is closed"
            )
        manifest, saved = renamed_epoch(manifest, saved, renames)
        plan = restore_plan(
            manifest,
            saved,
            gathered.codes,
            here=gathered.here,
            takes=gathered.takes,
            hosts={kind for host in live for kind in host.hosts},
            unfit={renames.get(agent, agent): why for agent, why in gathered.unfit.items()},
            undecodable={renames.get(agent, agent): why for agent, why in gathered.undecodable.items()},
            outputs_after=None if gathered.outputs is None else lambda _: gathered.outputs or (),
            effects_after=None if gathered.effects is None else lambda _: gathered.effects or (),
            notes=gathered.notes,
        ).with_damage(damage)
        stay = {agent for part in parts for agent in part.agents} | {
            agent.id for agent in saved if agent.id in suspended_shards
        }
        plan = _without_suspended(
            msgspec.structs.replace(plan, unread=unread), stay - gathered.here.keys(), samples=samples
        )
        return msgspec.structs.replace(plan, missing_input=lacking_input(live, answers)), gathered.unfit

    async def _inspect(
        self, record: ParticipantRecord, manifest: Manifest, agents: Sequence[str], seconds: float, *, samples: bool
    ) -> Inspected | str:
        """The participant's answer, or why there is none."""
        hub = self._service.driver.hub
        try:
            answer = await hub.asks.ask(
                hub,
                record.session,
                lambda number: Inspect(
                    session=record.session,
                    request=number,
                    epoch=manifest.epoch,
                    incarnation=manifest.incarnation,
                    agents=tuple(agents),
                    shards=record.shards,
                    samples=samples,
                ),
                seconds,
            )
        except ApiError as error:
            return error.message
        return answer if isinstance(answer, Inspected) else "it sent an unexpected response"

    async def _read(self, epoch: int, digest: str, shards: Shards, *, messages: bool, samples: bool) -> _Read:
        store = self._service.store
        end = monotonic() + (SAMPLES_PACKS_SECONDS if samples else READ_SECONDS_MAX / 3)

        def read() -> _Read:
            key = manifest_key(Epoch(epoch))
            manifest = decode_manifest(store.get(key, size_max=MANIFEST_BYTES_MAX), expected=digest, name=key)
            reader = EpochReader(store, manifest, samples=samples)
            damage = check_epoch(store, reader, lambda: monotonic() < end)
            saved = saved_agents(reader, messages=messages and not damage.agents)
            return reader.manifest, saved, damage, reader.unread(shards)

        return await self._service.driver.in_thread(read, READ_SECONDS_MAX)


def with_preview(service: RunningCoordinator, plan: RestorePlan) -> RestorePlan:
    """Add the consequences other than those for later input. Work that is done again is no loss, so it has none."""
    incarnation = service.ledger.state.incarnation
    target = f"epoch {plan.epoch}" if plan.epoch else "the start"
    kinds = sorted({line.agent.partition("/")[0] for line in plan.of("unclaimed")})
    preview = (
        Consequence("restore", "epoch", str(plan.epoch), f"All agents go back to {target}"),
        Consequence("restore", "incarnation", str(incarnation), _describe_rollbacks(service)),
        *(
            Consequence("unclaimed", kind, "", f"Discards the agents of kind {kind} that nobody hosts")
            for kind in kinds
        ),
    )
    return msgspec.structs.replace(plan, preview=(*preview, *plan.preview))


def _describe_rollbacks(service: RunningCoordinator) -> str:
    state = service.ledger.state
    last = state.rollbacks.get(state.incarnation)
    if last is None:
        return "They have not gone back before"
    return f"They last went back to epoch {last.epoch}, for incarnation {last.incarnation}: {last.cause}"


def read_renames(document: dict[str, Any]) -> dict[str, str]:
    """Validate a map from agent ids in the epoch to their new ids."""
    if len(document) > RENAMES_MAX:
        raise ApiError(400, "too-many", f"{len(document)} agents are mapped; at most {RENAMES_MAX} can be")
    try:
        return {str(agent_id(old)): str(agent_id(new)) for old, new in document.items()}
    except IllegalName as error:
        raise ApiError(400, "bad-name", str(error)) from None


def _hosts(live: Sequence[ParticipantRecord]) -> dict[str, str]:
    """Map each agent to its host, or else to a participant that declares it: a manual restore skips lost hosts."""
    declared = {agent: record.id for record in reversed(live) for agent in record.declared}
    return declared | {agent: record.id for record in live for agent in record.agents}


def _without_suspended(plan: RestorePlan, stay: set[str], *, samples: bool) -> RestorePlan:
    """Remove the agents that stay suspended from the plan, since they need no host."""
    if not stay:
        return plan
    more = f" and {'at least ' * samples}{len(stay) - 1} more" if len(stay) > 1 else ""
    note = f"suspended agents stay suspended, and are not checked: {min(stay)}{more}"
    agents = tuple(line for line in plan.agents if line.agent not in stay)
    return msgspec.structs.replace(plan, agents=agents, notes=(*plan.notes, note))


def _shares(
    agents: Sequence[str], live: Sequence[ParticipantRecord], renames: Mapping[str, str], moves: Mapping[str, str]
) -> dict[str, list[str]]:
    """Assign each agent to a participant for decoding: its host, or else one that accepts its kind."""
    shares: dict[str, list[str]] = {record.id: [] for record in live}
    hosts = _hosts(live) | {agent: target for agent, target in moves.items() if target in shares}
    takers: dict[str, list[str]] = {}
    for record in live:
        for kind in record.kinds:
            takers.setdefault(kind, []).append(record.id)
    for number, agent in enumerate(agents):
        able = takers.get(agent.partition("/")[0], [])
        host = hosts.get(renames.get(agent, agent)) or (able[number % len(able)] if able else None)
        if host is not None:
            shares[host].append(agent)
    return shares


class _Gathered:
    """The merged responses of all participants."""

    def __init__(self, live: Sequence[ParticipantRecord], answers: Sequence[Inspected | str]) -> None:
        self.here = _hosts(live)
        self.takes: set[str] = set()
        self.notes: list[str] = []
        self.outputs: list[Outside] | None = None
        self.effects: list[Outside] | None = None
        self.unfit: dict[str, str] = {}
        self.undecodable: dict[str, str] = {}
        self._codes: dict[str, AgentCode] = {}
        self._seen: set[tuple[str, str]] = set()
        for record, answer in zip(live, answers, strict=True):
            self.takes.update(record.kinds)
            if isinstance(answer, str):
                self.notes.append(f"{record.id}: {answer}; only its registered state versions were checked")
                for kind, version in record.agent_versions.items():
                    self._code(AgentCode(kind=kind, state_version=version, migrations=None), record.id)
                continue
            for code in answer.codes:
                self._code(code, record.id)
            self.notes += [f"{record.id}: {note}" for note in answer.notes]
            self.unfit.update(answer.unfit or ())
            self.undecodable.update(answer.undecodable)
            if answer.unfit is None:
                self.notes.append(
                    f"{record.id}: it does not decode the epoch's states; they may be incompatible with its code"
                )
            if answer.outputs_count is not None:
                self.outputs = self._added(self.outputs, answer.outputs)
                self._more(record.id, "outputs", answer.outputs_count, len(answer.outputs))
            if answer.effects_count is not None:
                self.effects = self._added(self.effects, answer.effects)
                self._more(record.id, "effects", answer.effects_count, len(answer.effects))

    @property
    def codes(self) -> list[AgentCode]:
        """The description of each agent kind's code."""
        return list(self._codes.values())

    def _code(self, code: AgentCode, participant: str) -> None:
        known = self._codes.get(code.kind)
        if known is None or known.migrations is None:
            self._codes[code.kind] = code
        elif code.migrations is not None and code.state_version != known.state_version:
            # During a rolling update, the state must be compatible with the older version.
            self.notes.append(
                f"{participant} has kind {code.kind} in version {code.state_version}, others in {known.state_version}"
            )
            if code.state_version < known.state_version:
                self._codes[code.kind] = code

    def _added(self, known: list[Outside] | None, reported: Sequence[Outside]) -> list[Outside]:
        """Add what is not listed yet: several participants may share a sink or an effect ledger."""
        known = [] if known is None else known
        for item in reported:
            if (item.kind, item.token) not in self._seen:
                self._seen.add((item.kind, item.token))
                known.append(item)
        return known

    def _more(self, participant: str, noun: str, count: int, listed: int) -> None:
        if count > listed:
            self.notes.append(f"{participant} knows of {count} {noun} after the epoch; {listed} are listed")


def add_check_routes(app: web.Application, service: RunningCoordinator, reader: LedgerReader) -> None:
    """`POST /v1/epochs/{epoch}/check`."""
    app.router.add_post("/v1/epochs/{epoch}/check", RestoreChecks(service, reader).check)
