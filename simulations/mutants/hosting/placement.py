"""Mutants of moving, renaming and abandoning agents in a rollback. Runs with `Options.elsewhere` catch them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from participant.agents.persistence import compatibility
from simulations.mutants.runtime.external import undone_at_own_place

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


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


def names_on_the_way(patcher: Patcher) -> None:
    """In-flight messages keep the old names of renamed agents."""
    from participant.runtime.persistence.epochs import sources

    patcher.method(sources, "renamed_delivery", lambda _: lambda delivery, _renames: delivery)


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


def map_unchecked(patcher: Patcher) -> None:
    """A rename map is not validated."""
    import coordinator.leader.rollbacks as recovery

    patcher.method(recovery, "rename_problem", lambda _: lambda *_args: "")


def given_is_lost(patcher: Patcher) -> None:
    """A restarted host loses the agents that it had adopted."""
    from coordinator.ledger.registration import Registration

    patcher.method(Registration, "_regained_agents", lambda _: lambda _self, _known, _command: ())


def given_up_unasked(patcher: Patcher) -> None:
    """A restore abandons unhosted agents without the operator's consent."""
    from coordinator.leader.rollbacks import Rollbacks

    def make(requested: Any) -> Any:  # noqa: ANN401 - the patched method
        return lambda self, event: requested(self, replace(event, allow_unclaimed=True))

    patcher.method(Rollbacks, "requested", make)


def begun_as_before(patcher: Patcher) -> None:
    """An abandoned agent restarts with its old identity."""
    from coordinator.ledger.rollbacks import Rollbacks

    patcher.method(Rollbacks, "_reseed_freed_names", lambda _: lambda _self, _command: None)


def behind_its_sender(patcher: Patcher) -> None:
    """Unrouted messages go to the lost host's successor instead of moving with their sender."""
    from participant.runtime.persistence.epochs import sources

    patcher.method(
        sources,
        "messages_to_forward",
        lambda _: lambda held, _me, _senders, *, is_successor: list(held) if is_successor else [],
    )


def policy_ignored(patcher: Patcher) -> None:
    """A rollback falls back to an older epoch although the policy forbids it."""
    # There is nothing to patch: the simulated coordinator checks for this mutant when it builds its policy.
    del patcher


def input_of_two_hosts(patcher: Patcher) -> None:
    """Input that an agent received through another host is delivered again."""
    from participant.machine.router import Router

    def make(is_new: Any) -> Any:  # noqa: ANN401 - the patched method
        return lambda self, delivery, _out, source="": is_new(self, delivery, [], source=source) or True

    patcher.method(Router, "is_new", make)


def input_had_forgotten(patcher: Patcher) -> None:
    """A cut does not record which inputs its agents have received."""
    from participant.snapshots.keys.table import KeyCut

    patcher.method(KeyCut, "freeze", lambda freeze: lambda self, now: freeze(self, now)[:0])


def input_stays_away(patcher: Patcher) -> None:
    """A host that returns after a takeover does not replay its acknowledged input."""
    from participant.logs.inputs import InputIndex

    patcher.method(InputIndex, "position_since", lambda _: lambda _self, _ancestry, end: end)


def rename_loses_identity(patcher: Patcher) -> None:
    """A renamed agent that restarts derives step ids from its new name."""
    from protocol.restore.ancestry import Ancestry

    # Otherwise the agent's earlier steps are still found by their arguments, under any name.
    undone_at_own_place(patcher)
    patcher.method(Ancestry, "first_name", lambda _: lambda _self, agent: agent)


def input_misnamed(patcher: Patcher) -> None:
    """Replayed input goes to the agent that now has its target's old name."""
    from protocol.restore.ancestry import Ancestry

    patcher.method(Ancestry, "current_name", lambda _: lambda _self, agent, _incarnation: agent)


def migrations_untried(patcher: Patcher) -> None:
    """A host gets shards although its migration raises for all their agents."""
    patcher.method(compatibility, "incompatible_kinds", lambda _: lambda tried: {})
