"""Previews a rollback on this participant: code compatibility, and the outputs and steps since the target epoch."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING

from participant.runtime.cluster.operators.restore_check import inspect
from participant.runtime.cluster.operators.state_check import check_states
from protocol.offline.reader import input_position

if TYPE_CHECKING:
    from participant.runtime.execution.steps.runner import StepRunner
    from participant.runtime.shared.program import Program
    from participant.runtime.shared.resources import Resources
    from protocol.control.messages import Inspect, Inspected


class Inspection:
    def __init__(
        self, program: Program, resources: Resources, steps: StepRunner | None, *, allow_cloudpickle: bool
    ) -> None:
        self._program = program
        self._sinks = resources.sinks
        self._store = resources.store
        self._steps = steps
        self._check_states = partial(
            check_states,
            store=resources.store,
            keys=resources.keys,
            sinks={sink.name for sink in resources.sinks},
            registry=program.registry,
            allow_cloudpickle=allow_cloudpickle,
        )

    @property
    def has_silent_sink(self) -> bool:
        """Whether a sink cannot list the outputs that it has taken."""
        return any(getattr(sink, "outputs_after", None) is None for sink in self._sinks)

    async def input_position(self, epoch: int, participant: str) -> int | None:
        """See `protocol.offline.reader.input_position`."""
        return await asyncio.to_thread(input_position, self._store, epoch, participant)

    async def inspect(self, request: Inspect) -> Inspected:
        """Answer for one epoch."""
        program = self._program
        return await inspect(
            request,
            agents=[*program.agents, *(host.agent for host in program.roster.hosts)],
            factories=program.factories | {kind: cls for cls in program.classes for kind in cls.__cleancut_kinds__},
            sinks=self._sinks,
            steps=self._steps,
            check=partial(
                self._check_states, request.epoch, request.agents, shards=request.shards, samples=request.samples
            ),
        )
