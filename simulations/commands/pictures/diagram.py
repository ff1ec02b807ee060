"""Draws a space-time diagram in SVG, with the standard library alone.

Participants are horizontal lines (lanes), time runs to the right, and messages are arrows. A `Scene` describes what to
show; this module knows nothing about runs. All text is escaped, because it may be untrusted. Output is deterministic.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from textwrap import wrap
from typing import TYPE_CHECKING, Final
from xml.sax.saxutils import escape

from simulations.commands.pictures.style import DEFINITIONS, LEGEND, STYLE

if TYPE_CHECKING:
    from collections.abc import Iterable


def sentences(scene: Scene) -> list[str]:
    """A description of a picture: title, numbers, window and notes."""
    flights = sum(1 for arrow in scene.arrows if arrow.role == "flight")
    window = f"{scene.begin / 1e6:.1f} to {scene.end / 1e6:.1f} ms"
    return [f"{scene.title}; {flights} in flight, {len(scene.arrows)} arrows, {window}", *scene.notes]


COORDINATORS: Final = "\0coordinators"
"""The lane of the coordinators: no name of a participant has a zero byte."""
WIDTH: Final = 1200
LEFT: Final = 104
RIGHT: Final = 28
LANE: Final = 74
"""Distance between two participants' lines."""
FAULT_ROWS_MAX: Final = 4
MARKERS_MANY: Final = 48
"""With more marker arrows than this, they are drawn thin so that they do not hide other arrows."""
_FAULT_ROW: Final = 15
_LISTING_ROW: Final = 16
_LISTING_COLUMNS: Final = 158
_LETTER: Final = 6.2
"""Typical width of a letter in labels; only for keeping them apart."""
_NOT_XML: Final = re.compile("[^\t\n\r\u0020-\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]")


@dataclass(slots=True, kw_only=True)
class Arrow:
    """A message, marker or coordinator command, sent at time `put` from one lane to another."""

    source: str
    target: str
    put: int
    arrived: int | None
    """None: it never arrived."""
    role: str
    """``message``, ``flight`` (recorded as in flight), ``orphan`` (received before the cut but sent after it),
    ``marker``, ``other`` (marker of another epoch), or ``order`` (the command to start the epoch)."""
    title: str


@dataclass(slots=True, kw_only=True)
class Mark:
    """An instant on a line."""

    who: str
    at: int
    kind: str
    """On participants: ``cut``, ``othercut``, ``crash``, ``tick`` (it started, or ended by itself), ``stored``,
    ``step``, ``turn``; on coordinators: ``started``, ``sealed``, ``committed``, ``aborted``, ``leader``, ``crash``."""
    title: str
    label: str = ""


@dataclass(slots=True, kw_only=True)
class Span:
    """A span of time on a line."""

    who: str
    """"" for the row of faults."""
    begin: int
    end: int
    kind: str
    """``alive``, ``pause``, ``partition``; in the row of faults: ``fault``."""
    title: str
    label: str = ""


@dataclass(slots=True, kw_only=True)
class Scene:
    """What a picture shows. Instants in nanoseconds."""

    title: str
    caption: list[str] = field(default_factory=list)
    begin: int
    end: int
    participants: list[str]
    """Participants from top to bottom."""
    arrows: list[Arrow] = field(default_factory=list)
    marks: list[Mark] = field(default_factory=list)
    spans: list[Span] = field(default_factory=list)
    broken_at: int | None = None
    """When an invariant was found to be broken."""
    notes: list[str] = field(default_factory=list)
    """Sentences under the picture."""
    listing: list[str] = field(default_factory=list)
    """Preformatted lines under the notes."""


def text(value: str) -> str:
    """Escape a text for an element: without markup and without characters that XML forbids."""
    return escape(_NOT_XML.sub("\ufffd", value))


def draw(scene: Scene) -> str:
    """The picture as an SVG document."""
    return _Picture(scene).draw()


class _Picture:
    def __init__(self, scene: Scene) -> None:
        self.scene = scene
        self.faults, self.unlabelled = _stack(scene, self)
        rows = 1 + max((row for _, row in self.faults), default=-1)
        self.many = sum(1 for arrow in scene.arrows if arrow.role == "marker") > MARKERS_MANY
        self.caption_y = 58
        self.top = self.caption_y + 20 * len(scene.caption) + 26
        self.faults_y = self.top
        if rows:
            self.top += rows * _FAULT_ROW + 34
        self.lanes = {COORDINATORS: self.top + 12}
        for number, name in enumerate(scene.participants):
            self.lanes[name] = self.top + 12 + 82 + number * LANE
        self.axis_y = self.top + 12 + 82 + (len(scene.participants) - 1) * LANE + 52
        self.legend_y = self.axis_y + 52
        self.notes_y = self.legend_y + 78
        self.height = self.notes_y + 20 * len(scene.notes) - (8 if scene.notes else 10)
        self.listing = [
            row for line in scene.listing for row in wrap(line, _LISTING_COLUMNS, subsequent_indent=" " * 25)
        ]
        self.listing_y = self.height + 24
        if self.listing:
            self.height = self.listing_y + _LISTING_ROW * len(self.listing)

    def x(self, at: int) -> float:
        """Horizontal position of an instant."""
        scene = self.scene
        return LEFT + (at - scene.begin) * (WIDTH - LEFT - RIGHT) / max(1, scene.end - scene.begin)

    def draw(self) -> str:
        scene = self.scene
        size = f'viewBox="0 0 {WIDTH} {self.height}" width="{WIDTH}" height="{self.height}"'
        font = 'font-family="system-ui, Helvetica, Arial, sans-serif" font-size="13"'
        parts = [
            f'<svg xmlns="http://www.w3.org/2000/svg" {size} role="img" {font}>',
            f"<title>{text(scene.title)}</title>",
            f"<desc>{text(' '.join(scene.caption))}</desc>",
            STYLE,
            DEFINITIONS,
            (
                f'<clipPath id="plot"><rect x="{LEFT}" y="0" '
                f'width="{WIDTH - LEFT - RIGHT}" height="{self.axis_y}"/></clipPath>'
            ),
            f'<rect class="page" width="{WIDTH}" height="{self.height}"/>',
            f'<text class="head" x="20" y="34">{text(scene.title)}</text>',
        ]
        for number, line in enumerate(scene.caption):
            parts.append(f'<text x="20" y="{self.caption_y + 20 * number}">{text(line)}</text>')
        parts += self._axis()
        parts.append('<g clip-path="url(#plot)">')
        parts += self._past()
        parts += self._spans()
        order = ("order", "other", "message", "marker", "flight", "orphan")
        for role in order:
            parts += [self._arrow(arrow) for arrow in scene.arrows if arrow.role == role]
        parts += self._cut_line()
        parts += self._bundles()
        parts += [self._mark(mark) for mark in scene.marks if mark.who != COORDINATORS]
        parts += self._step_labels()
        parts += self._fault_row()
        parts.append("</g>")
        parts += self._coordinators()
        parts += self._names()
        parts += self._legend()
        for number, line in enumerate(scene.notes):
            parts.append(f'<text class="soft" x="20" y="{self.notes_y + 20 * number}">{text(line)}</text>')
        parts += self._listing()
        parts.append("</svg>")
        return "\n".join(parts) + "\n"

    def _listing(self) -> Iterable[str]:
        for number, row in enumerate(self.listing):
            y = self.listing_y + _LISTING_ROW * number
            yield f'<text x="20" y="{y}" xml:space="preserve" style="font:12px monospace">{text(row)}</text>'

    # --- background ---------------------------------------------------------------------------------------------------

    def _axis(self) -> Iterable[str]:
        scene = self.scene
        y = self.axis_y
        step = _tick(scene.end - scene.begin)
        if step >= 1_000_000:
            digits = 0
        elif step >= 100_000:
            digits = 1
        else:
            digits = 3
        yield f'<path class="axis" d="M{LEFT} {y}H{WIDTH - RIGHT}"/>'
        at = -(-scene.begin // step) * step
        while at <= scene.end:
            x = self.x(at)
            yield f'<path class="grid" d="M{x:.1f} {self.lanes[COORDINATORS] - 22}V{y + 5}"/>'
            yield f'<text class="soft mid" x="{x:.1f}" y="{y + 20}">{at / 1e6:,.{digits}f}</text>'
            at += step
        yield f'<text class="soft" x="20" y="{y + 20}">virtual ms</text>'

    def _past(self) -> Iterable[str]:
        """Shade the recorded side of the cut."""
        points = self._cut_points()
        if len(points) < 2:
            return
        (first_x, first_y), (last_x, last_y) = points[0], points[-1]
        outline = [(LEFT, first_y - 34), (first_x, first_y - 34), *points, (last_x, last_y + 34), (LEFT, last_y + 34)]
        corners = " ".join(f"{x:.1f},{y:.0f}" for x, y in outline)
        yield f'<polygon class="past" points="{corners}"/>'

    def _spans(self) -> Iterable[str]:
        for name in self._with_gaps():
            yield f'<path class="down" d="M{LEFT} {self.lanes[name]}H{WIDTH - RIGHT}"/>'
        heights = {"alive": 0, "pause": 16, "partition": 44}
        for kind in ("partition", "alive", "pause"):
            for span in self.scene.spans:
                if span.kind != kind or span.who not in self.lanes:
                    continue
                y = self.lanes[span.who]
                left = max(self.x(span.begin), LEFT - 5.0)
                right = min(self.x(span.end), WIDTH - RIGHT + 5.0)
                if right < left:
                    continue
                if kind == "alive":
                    yield f'<path class="lane" d="M{left:.1f} {y}H{right:.1f}"/>'
                    continue
                yield (
                    f'<rect class="{kind}" x="{left:.1f}" y="{y - heights[kind] / 2:.0f}" width="{right - left:.1f}" '
                    f'height="{heights[kind]}"><title>{text(span.title)}</title></rect>'
                )

    def _with_gaps(self) -> list[str]:
        """Participants that did not run all the time."""
        scene = self.scene
        always_alive = {
            span.who
            for span in scene.spans
            if span.kind == "alive" and span.begin <= scene.begin and span.end >= scene.end
        }
        return [name for name in scene.participants if name not in always_alive]

    def _fault_row(self) -> Iterable[str]:
        for span, row in self.faults:
            y = self.faults_y + row * _FAULT_ROW
            left = max(self.x(span.begin), LEFT + 0.0)
            width = max(3.0, min(self.x(span.end), WIDTH - RIGHT + 0.0) - left)
            yield f"<g><title>{text(span.title)}</title>"
            yield f'<rect class="fault" x="{left:.1f}" y="{y}" width="{width:.1f}" height="{_FAULT_ROW - 2}"/>'
            yield f'<text class="tiny" x="{left + 4:.1f}" y="{y + 10}">{text(span.label)}</text></g>'

    # --- arrows and the cut -------------------------------------------------------------------------------------------

    def _arrow(self, arrow: Arrow) -> str:
        x1 = self.x(arrow.put)
        y1 = float(self.lanes[arrow.source])
        y2 = float(self.lanes[arrow.target])
        role = arrow.role
        if arrow.arrived is None:
            # Nobody received it, so it ends between the lines, and beyond the cut if the cut has it in flight.
            beyond = max((x for x, _ in self._cut_points()), default=0.0) if arrow.role == "flight" else 0.0
            x2 = max(x1, beyond) + 46.0
            y2 = y1 + 0.6 * (y2 - y1)
            role += " lost"
        else:
            x2 = self.x(arrow.arrived)
        if self.many and arrow.role == "marker":
            role += " many"
        return (
            f'<path class="{role}" d="M{x1:.1f} {y1:.0f}L{x2:.1f} {y2:.0f}" marker-end="url(#h-{arrow.role})">'
            f"<title>{text(arrow.title)}</title></path>"
        )

    def _cut_points(self) -> list[tuple[float, float]]:
        """Points of the cut, from the top participant that recorded to the lowest."""
        at = {mark.who: mark.at for mark in self.scene.marks if mark.kind == "cut"}
        return [(self.x(at[name]), float(self.lanes[name])) for name in self.scene.participants if name in at]

    def _cut_line(self) -> Iterable[str]:
        points = self._cut_points()
        if not points:
            return
        (first_x, first_y), last_y = points[0], points[-1][1]
        path = "L".join(f"{x:.1f} {y:.0f}" for x, y in points)
        yield f'<path class="cutline" d="M{first_x:.1f} {first_y - 34:.0f}L{path}V{last_y + 34:.0f}"/>'
        yield f'<text class="cutname end" x="{first_x - 8:.1f}" y="{first_y - 22:.0f}">before the cut</text>'
        yield f'<text class="cutname" x="{first_x + 8:.1f}" y="{first_y - 22:.0f}">after it</text>'

    def _bundles(self) -> Iterable[str]:
        """Label overlapping in-flight or orphan arrows with their count."""
        counts: dict[tuple[str, str, int, int], int] = {}
        for arrow in self.scene.arrows:
            if arrow.role in {"flight", "orphan"} and arrow.arrived is not None:
                key = (arrow.source, arrow.target, arrow.put, arrow.arrived)
                counts[key] = counts.get(key, 0) + 1
        for (source, target, put, arrived), count in counts.items():
            if count > 1:
                x = self.x(put) * 0.7 + self.x(arrived) * 0.3
                y = self.lanes[source] * 0.7 + self.lanes[target] * 0.3
                yield f'<text class="count mid" x="{x:.1f}" y="{y + 4:.0f}">{count}</text>'

    def _mark(self, mark: Mark) -> str:
        x = self.x(mark.at)
        y = self.lanes[mark.who]
        match mark.kind:
            case "cut":
                shape = f'<circle class="cut" cx="{x:.1f}" cy="{y}" r="7"/>'
            case "othercut":
                shape = f'<circle class="othercut" cx="{x:.1f}" cy="{y}" r="4.5"/>'
            case "crash":
                shape = f'<path class="crash" d="M{x - 7:.1f} {y - 7}l14 14m0 -14l-14 14"/>'
            case "stored":
                shape = f'<rect class="stored" x="{x - 5:.1f}" y="{y - 5}" width="10" height="10"/>'
            case "turn":
                shape = f'<circle class="started" cx="{x:.1f}" cy="{y}" r="4"/>'
            case "step":
                shape = f'<path class="stored" d="M{x:.1f} {y - 5}l5 5l-5 5l-5 -5z"/>'
            case _:
                shape = f'<path class="begin" d="M{x:.1f} {y - 8}v16"/>'
        return f"<g><title>{text(mark.title)}</title>{shape}</g>"

    def _step_labels(self) -> Iterable[str]:
        """Name each step and turn beside its mark, in the first row that has room."""
        free = {name: dict.fromkeys((-11, 21, -24, 34), 0.0) for name in self.scene.participants}
        if cut := self._cut_points():
            top = next(name for name in free if self.lanes[name] == cut[0][1])
            del free[top][-24]  # the cut's own labels are in that row
        for mark in sorted(self.scene.marks, key=lambda mark: mark.at):
            if mark.kind not in {"step", "turn"} or not mark.label:
                continue
            width = len(mark.label) * _LETTER
            begin = max(LEFT + 2.0, min(self.x(mark.at) - 5, WIDTH - RIGHT - width))
            level = next((level for level, taken in free[mark.who].items() if taken <= begin), None)
            if level is not None:
                free[mark.who][level] = begin + width + 8
                y = self.lanes[mark.who] + level
                yield f'<text class="small" x="{begin:.1f}" y="{y}">{text(mark.label)}</text>'

    # --- coordinators, names, legend ----------------------------------------------------------------------------------

    def _coordinators(self) -> Iterable[str]:
        scene = self.scene
        y = self.lanes[COORDINATORS]
        yield f'<path class="lane" d="M{LEFT} {y}H{WIDTH - RIGHT}"/>'
        # Vertical offset of a label row -> the first unoccupied x position in that row.
        free = {-13: LEFT - 6.0, 22: LEFT - 6.0, -27: LEFT - 6.0, 36: LEFT - 6.0}
        marks = sorted((mark for mark in scene.marks if mark.who == COORDINATORS), key=lambda mark: mark.at)
        later = []
        for mark in marks:
            if mark.at > scene.end:
                later.append(f"{mark.label} {(mark.at - scene.end) / 1e6:,.0f} ms later")
                continue
            if mark.at < scene.begin:
                continue
            x = self.x(mark.at)
            yield f'<g><title>{text(mark.title)}</title><path class="{mark.kind}" d="{_shape(mark.kind, x, y)}"/>'
            width = len(mark.label) * _LETTER
            begin = min(x - 5, WIDTH - RIGHT - width)
            level = next((level for level, taken in free.items() if taken <= begin), None)
            if level is not None:
                free[level] = begin + width + 8
                yield f'<text class="small" x="{begin:.1f}" y="{y + level}">{text(mark.label)}</text>'
            yield "</g>"
        if scene.broken_at is not None and scene.broken_at > scene.end:
            later.append(f"found broken {(scene.broken_at - scene.end) / 1e6:,.0f} ms later")
        if later:
            label = ", ".join(later[:3]) + (f" and {len(later) - 3} more" if len(later) > 3 else "") + " \u2192"
            begin = WIDTH - RIGHT - len(label) * _LETTER
            level = next((level for level, taken in free.items() if taken <= begin), 36)
            yield f'<text class="small end" x="{WIDTH - RIGHT}" y="{y + level}">{text(label)}</text>'
        if scene.broken_at is not None and scene.begin <= scene.broken_at <= scene.end:
            x = self.x(scene.broken_at)
            yield f'<path class="broken" d="M{x:.1f} {y - 20}V{self.axis_y}"><title>here it was found</title></path>'

    def _names(self) -> Iterable[str]:
        yield f'<text class="end name" x="{LEFT - 10}" y="{self.lanes[COORDINATORS] + 5}">coordinators</text>'
        if self.faults:
            yield f'<text class="end soft" x="{LEFT - 10}" y="{self.faults_y + 11}">faults</text>'
        for name in self.scene.participants:
            short = name if len(name) <= 13 else name[:12] + "\u2026"
            yield (
                f'<text class="end name" x="{LEFT - 10}" y="{self.lanes[name] + 5}">'
                f"<title>{text(name)}</title>{text(short)}</text>"
            )

    def _legend(self) -> Iterable[str]:
        roles = {arrow.role for arrow in self.scene.arrows}
        kinds = {mark.kind for mark in self.scene.marks} | {span.kind for span in self.scene.spans}
        if any(arrow.arrived is None for arrow in self.scene.arrows):
            roles.add("lost")
        if self._with_gaps():
            roles.add("down")
        column = row = 0
        for key, drawing, label in LEGEND:
            if key not in roles and key not in kinds:
                continue
            x = 20 + column * 290
            y = self.legend_y + row * 24
            yield f'<g transform="translate({x} {y})">{drawing}<text x="44" y="4">{text(label)}</text></g>'
            row += 1
            if row == 3:
                column = column + 1
                row = 0


def _stack(scene: Scene, picture: _Picture) -> tuple[list[tuple[Span, int]], int]:
    """Arrange faults in rows so that their labels do not overlap. Also return how many did not fit."""
    free: list[float] = []
    placed: list[tuple[Span, int]] = []
    left_out = 0
    for span in sorted((span for span in scene.spans if span.kind == "fault"), key=lambda span: span.begin):
        left = max(picture.x(span.begin), LEFT + 0.0)
        right = max(min(picture.x(span.end), WIDTH - RIGHT + 0.0), left + len(span.label) * _LETTER) + 8
        row = next((row for row, taken in enumerate(free) if taken <= left), len(free))
        if row == FAULT_ROWS_MAX:
            left_out += 1
            continue
        if row == len(free):
            free.append(0.0)
        free[row] = right
        placed.append((span, row))
    return placed, left_out


def _tick(length: int) -> int:
    """Return the axis tick interval in ns: 1, 2 or 5 times a power of ten, giving about eight ticks."""
    step = 1000
    while True:
        for factor in (1, 2, 5):
            if step * factor * 10 >= length:
                return step * factor
        step *= 10


def _shape(kind: str, x: float, y: int) -> str:
    match kind:
        case "started":
            return f"M{x - 5:.1f} {y - 8}l12 8l-12 8z"
        case "sealed":
            return f"M{x:.1f} {y - 8}l8 8l-8 8l-8 -8z"
        case "committed":
            return f"M{x - 8:.1f} {y}a8 8 0 1 0 16 0a8 8 0 1 0 -16 0z"
        case "aborted" | "crash":
            return f"M{x - 7:.1f} {y - 7}l14 14m0 -14l-14 14"
        case _:
            return f"M{x - 2:.1f} {y - 9}h4v18h-4z"
