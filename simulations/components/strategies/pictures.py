"""Draws the diagrams in `docs/reference/strategies.md`: one small run per strategy, up to its first failure."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from simulations.commands.pictures.style import DEFINITIONS
from simulations.components.strategies.machines.base import (
    Append,
    Block,
    Cut,
    Effect,
    Machine,
    Marker,
    Message,
    Plan,
    Send,
    Store,
    Unblock,
)
from simulations.components.strategies.machines.catalog import STRATEGIES
from simulations.components.strategies.report.plot import svg, text
from simulations.components.strategies.script import Costs, Script, Setup, generate_script
from simulations.components.strategies.traffic import Flow, Member, Traffic
from simulations.components.strategies.world import World

_TRAFFIC: Final = Traffic(
    "picture",
    tuple(Member(f"p{who}", 0.25, 0.3) for who in range(3)),
    (Flow(0, 1, 0.1), Flow(0, 2, 0.1), Flow(1, 2, 0.1), Flow(1, 0, 0.1), Flow(2, 0, 0.1)),
)
_SETUP: Final = Setup(_TRAFFIC, mtbf=3, costs=Costs(network=0.9, sync=0.3))
"""Network and log are slow, so that they can be seen."""
_SEED: Final = 6
"""A run with a domino effect and forced checkpoints."""
_WIDTH: Final = 860
_SHAPES: Final = {
    "checkpoint": '<circle class="cut" r="5.5"/>',
    "forced": '<path class="h-flight" d="M0 -8l7 8l-7 8l-7 -8z"/>',
    "logged turn": '<rect class="committed" x="-2" y="-5" width="4" height="10"/>',
    "failure": '<path class="crash" d="M-6 -6l12 12m0 -12l-12 12"/>',
    "message": '<path class="message" d="M-10 0h20"/>',
    "marker": '<path class="marker" d="M-10 0h20"/>',
    "sent again": '<path class="flight" d="M-10 0h20"/>',
    "blocked": '<rect class="pause" x="-10" y="-7" width="20" height="14"/>',
    "undone": '<rect class="fault" x="-10" y="-7" width="20" height="14"/>',
    "recovery line": '<path class="cutline" d="M0 -9v18"/>',
}


def _y(who: int) -> int:
    return 55 + 55 * who


def _shape(name: str, x: int, y: int) -> str:
    return f'<g transform="translate({x} {y})">{_SHAPES[name]}</g>'


class _Drawn(World):
    """A run that draws what happens in it."""

    def __init__(self, script: Script, strategy: type[Machine]) -> None:
        super().__init__(_SETUP, script, strategy)
        self.parts: dict[str, list[str]] = {name: [] for name in _SHAPES}
        self._sent: dict[Message, int] = {}
        self._handled: dict[Message, int] = {}
        self._cuts: dict[int, int] = {}
        self._checkpoints: dict[tuple[int, int], int] = {}
        self._blocked: dict[int, int] = {}

    def _x(self, time: float) -> int:
        return round(45 + (_WIDTH - 70) * min(1, time / self.script.failures[0][0]))

    def _add(self, name: str, part: str) -> None:
        if not self.parts["failure"]:
            self.parts[name].append(part)

    def _mark(self, name: str, who: int) -> None:
        self._add(name, _shape(name, self._x(self.now), _y(who)))

    def _band(self, name: str, role: str, who: int, begin: int) -> None:
        if width := self._x(self.now) - begin:
            self._add(name, f'<rect class="{role}" x="{begin}" y="{_y(who) - 7}" width="{width}" height="14"/>')

    def _arrow(self, name: str, role: str, item: Message | Marker, begin: int, end: int) -> None:
        path = f"M{begin} {_y(item.source)}L{end} {_y(item.target)}"
        self._add(name, f'<path class="{role}" d="{path}" marker-end="url(#h-{role})"/>')

    def watch(self, who: int, effect: Effect) -> None:
        x = self._x(self.now)
        match effect:
            case Send(Marker() as marker):
                self._arrow("marker", "marker", marker, x, self._x(self._last_arrival[who, marker.target]))
            case Send(item):
                assert isinstance(item, Message)
                self._sent[item] = x
            case Cut(forced):
                self._cuts[who] = x
                self._mark("forced" if forced else "checkpoint", who)
            case Store(number):
                self._checkpoints[who, number] = self._cuts[who]
            case Append():
                self._mark("logged turn", who)
            case Block():
                self._blocked.setdefault(who, x)
            case Unblock():
                self._band("blocked", "pause", who, self._blocked.pop(who, x))

    def handled(self, message: Message, digest: int) -> None:
        super().handled(message, digest)
        self._handled[message] = self._x(self.now)

    def _check_plan(self, plan: Plan, failed: int) -> set[tuple[int, int]]:
        now = self._x(self.now)
        for message, begin in self._sent.items():
            name, role = ("sent again", "flight") if message in plan.messages else ("message", "message")
            self._arrow(name, role, message, begin, self._handled.get(message, now + 15))
        line = [now] * len(self.nodes)
        for who, (checkpoint, state) in plan.line.items():
            if self.strategy.logs:
                line[who] = [*(x for message, x in self._handled.items() if message.target == who), now][state.turns]
            else:
                line[who] = self._checkpoints.get((who, checkpoint.number), self._x(0))
            self._band("undone", "fault", who, line[who])
        path = "L".join(f"{x} {_y(who) - 14}v28" for who, x in enumerate(line))
        self._add("recovery line", f'<path class="cutline" d="M{path}"/>')
        self._mark("failure", failed)
        return super()._check_plan(plan, failed)


def pictures() -> Iterator[tuple[str, str]]:
    """The name of each strategy, and its SVG."""
    script = generate_script(_SETUP, _SEED)
    for name, strategy in STRATEGIES.items():
        world = _Drawn(script._replace(failures=script.failures[:1]), strategy)
        title = f"{name}: the failure undoes {world.run().losses.turns.quantile(1):.0f} turns"
        parts = [DEFINITIONS, text(14, 22, title, "name")]
        for who, member in enumerate(_TRAFFIC.members):
            parts += [text(14, _y(who) + 4, member.name), f'<path class="lane" d="M45 {_y(who)}H{_WIDTH - 10}"/>']
        parts += (part for layer in reversed(world.parts.values()) for part in layer)
        x = 24
        for shape in (candidate for candidate in _SHAPES if world.parts[candidate]):
            parts += [_shape(shape, x, 204), text(x + 15, 208, shape, "small soft")]
            x += 46 + 7 * len(shape)
        yield name, svg(_WIDTH, 224, title, parts)
