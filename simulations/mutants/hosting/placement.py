"""Mutants of moving, renaming and abandoning agents in a rollback. Runs with `Options.elsewhere` catch them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from participant.agents.persistence import compatibility
from simulations.mutants import setups
from simulations.mutants.registry import mutant
from simulations.mutants.runtime.external import undone_at_own_place
from simulations.options import PATIENT_NS
from simulations.world.event_queue import MS, SECOND

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


@mutant("two-hosts", caught_by="I35", **setups.ELSEWHERE)
def two_hosts(patcher: Patcher) -> None:
    """An agent that moves also stays on its old host."""
    from coordinator.ledger.adoptions import Adoptions

    def make(carry_out: Any) -> Any:  # noqa: ANN401 - the patched method
        def mutated(self: Any, renames: Any) -> None:  # noqa: ANN401 - mirrors the patched method
            participants = self._state.participants
            before = {name: record.agents for name, record in participants.items()}
            carry_out(self, renames)
            for name, agents in before.items():
                record = participants[name]
                record.agents = tuple(sorted({*record.agents, *agents}))

        return mutated

    patcher.method(Adoptions, "apply", make)


@mutant(
    "left-on-the-way",
    caught_by="I26 I5",
    **setups.ELSEWHERE,
    faults=("move",),
    world={**setups.BUSY, "takeover_ns": SECOND},
)
def left_on_the_way(patcher: Patcher) -> None:
    """Messages in flight to a moved agent are not delivered."""
    from participant.runtime.persistence.epochs.loader import EpochLoader

    def make(load: Any) -> Any:  # noqa: ANN401 - the patched method
        def forgetful(self: Any, host: Any, source: str, snapshot: Any, saved: Any, sources: Any, command: Any) -> None:  # noqa: ANN401 - mirrors the patched method
            if source != self._participant:
                sources = sources._replace(in_flight={})
            load(self, host, source, snapshot, saved, sources, command)

        return forgetful

    patcher.method(EpochLoader, "_load_one", make)


@mutant("names-on-the-way", caught_by="I26", **setups.ELSEWHERE, faults=("swap",), world=setups.BUSY)
def names_on_the_way(patcher: Patcher) -> None:
    """In-flight messages keep the old names of renamed agents."""
    from participant.runtime.persistence.epochs import sources

    patcher.method(sources, "renamed_delivery", lambda _: lambda delivery, _renames: delivery)


@mutant("names-of-one-rollback", caught_by="I35", **setups.ELSEWHERE)
def names_of_one_rollback(patcher: Patcher) -> None:
    """Only the latest rollback's renames apply, even to an older epoch."""
    from coordinator.ledger.lineage import Lineage

    def make(_names_since: Any) -> Any:  # noqa: ANN401 - the patched method
        def mutated(self: Any, epoch: int, agents: Any) -> dict[str, str]:  # noqa: ANN401 - mirrors the patched method
            del epoch
            record = self._state.rollback
            return {} if record is None else {old: new for old, new in record.renames if old in agents}

        return mutated

    patcher.method(Lineage, "names_since", make)


@mutant("map-unchecked", caught_by="I36", **setups.ELSEWHERE)
def map_unchecked(patcher: Patcher) -> None:
    """A rename map is not validated."""
    import coordinator.leader.rollbacks as recovery

    patcher.method(recovery, "rename_problem", lambda _: lambda *_args: "")


@mutant("given-is-lost", caught_by="L3", **setups.ELSEWHERE)
def given_is_lost(patcher: Patcher) -> None:
    """A restarted host loses the agents that it had adopted."""
    from coordinator.ledger.registration import Registration

    patcher.method(Registration, "_regained_agents", lambda _: lambda _self, _known, _command: ())


@mutant("given-up-unasked", caught_by="I35", **setups.ELSEWHERE)
def given_up_unasked(patcher: Patcher) -> None:
    """A restore abandons unhosted agents without the operator's consent."""
    from coordinator.leader.rollbacks import Rollbacks

    def make(requested: Any) -> Any:  # noqa: ANN401 - the patched method
        return lambda self, event: requested(self, replace(event, allow_unclaimed=True))

    patcher.method(Rollbacks, "requested", make)


@mutant(
    "begun-as-before",
    caught_by="I6",
    **setups.ELSEWHERE,
    faults=("give-up",),
    world={**setups.SMALL, "workload": "pipeline", "takeover_ns": 0, "spares": 0, "lease_ns": 1500 * MS},
)
def begun_as_before(patcher: Patcher) -> None:
    """An abandoned agent restarts with its old identity."""
    from coordinator.ledger.rollbacks import Rollbacks

    patcher.method(Rollbacks, "_reseed_freed_names", lambda _: lambda _self, _command: None)


@mutant(
    "behind-its-sender",
    caught_by="I6",
    **setups.ELSEWHERE,
    faults=("leave", "move", "swap"),
    world={
        **setups.BUSY,
        "workload": "pipeline",
        "interval_ns": 100 * MS,
        "takeover_ns": PATIENT_NS,
        "spares": 0,
        "burst": 1,
    },
)
def behind_its_sender(patcher: Patcher) -> None:
    """Unrouted messages go to the lost host's successor instead of moving with their sender."""
    from participant.runtime.persistence.epochs import sources

    patcher.method(
        sources,
        "messages_to_forward",
        lambda _: lambda held, _me, _senders, *, is_successor: list(held) if is_successor else [],
    )


@mutant("policy-ignored", caught_by="I31", **setups.ELSEWHERE)
def policy_ignored(patcher: Patcher) -> None:
    """A rollback falls back to an older epoch although the policy forbids it."""
    # There is nothing to patch: the simulated coordinator checks for this mutant when it builds its policy.
    del patcher


@mutant("input-of-two-hosts", caught_by="I6", **setups.OUTSIDE, elsewhere=True)
def input_of_two_hosts(patcher: Patcher) -> None:
    """Input that an agent received through another host is delivered again."""
    from participant.machine.router import Router

    def make(is_new: Any) -> Any:  # noqa: ANN401 - the patched method
        return lambda self, delivery, _out, source="": is_new(self, delivery, [], source=source) or True

    patcher.method(Router, "is_new", make)


@mutant("input-had-forgotten", caught_by="I26 I6", **setups.OUTSIDE, elsewhere=True)
def input_had_forgotten(patcher: Patcher) -> None:
    """A cut does not record which inputs its agents have received."""
    from participant.snapshots.keys.table import KeyCut

    patcher.method(KeyCut, "freeze", lambda freeze: lambda self, now: freeze(self, now)[:0])


@mutant("input-stays-away", caught_by="I19", **setups.OUTSIDE, elsewhere=True)
def input_stays_away(patcher: Patcher) -> None:
    """A host that returns after a takeover does not replay its acknowledged input."""
    from participant.logs.inputs import InputIndex

    patcher.method(InputIndex, "position_since", lambda _: lambda _self, _ancestry, end: end)


@mutant("renamed-anew", caught_by="I29", **setups.OUTSIDE, elsewhere=True)
def rename_loses_identity(patcher: Patcher) -> None:
    """A renamed agent that restarts derives step ids from its new name."""
    from protocol.restore.ancestry import Ancestry

    # Otherwise the agent's earlier steps are still found by their arguments, under any name.
    undone_at_own_place(patcher)
    patcher.method(Ancestry, "first_name", lambda _: lambda _self, agent: agent)


@mutant("input-misnamed", caught_by="I19 I29 I6", **setups.OUTSIDE, elsewhere=True)
def input_misnamed(patcher: Patcher) -> None:
    """Replayed input goes to the agent that now has its target's old name."""
    from protocol.restore.ancestry import Ancestry

    patcher.method(Ancestry, "current_name", lambda _: lambda _self, agent, _incarnation: agent)


@mutant(
    "migrations-untried",
    caught_by="P5",
    workload="mixed",
    faults=setups.repeated("deploy", (3000,), who="p1"),
    world={"features": ["on-demand", "calls"], "change": "broken", "change_ns": 3 * SECOND},
)
def migrations_untried(patcher: Patcher) -> None:
    """A host gets shards although its migration raises for all their agents."""
    patcher.method(compatibility, "incompatible_kinds", lambda _: lambda tried: {})
