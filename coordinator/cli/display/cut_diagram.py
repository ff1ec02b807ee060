"""Draws a stored epoch as SVG: a line for each participant, the cut, and the messages that cross it.

An epoch records the order of events and not their times, so the horizontal axis only separates before from after.
"""

from __future__ import annotations

import json
import textwrap
from html import escape
from typing import TYPE_CHECKING, Final, NamedTuple

from coordinator.cli.display.output import listed, plural, safe
from protocol.offline.reader import EpochReader, shown_message

if TYPE_CHECKING:
    from protocol.epochs.manifest import ManifestChannel

CHANNELS_MAX: Final = 24
"""More arrows are unreadable, so only the fullest channels are drawn."""
_TOOLTIP_MESSAGES: Final = 10
_TOOLTIP_CHARACTERS: Final = 200
_MARGIN: Final = 20
_CHARACTER_WIDTH: Final = 9
"""A generous average, because the viewer chooses the font."""
_LABEL_CHARACTERS_MIN: Final = 32
_TOP: Final = 110
_LANE_HEIGHT: Final = 70
_LEGEND_HEIGHT: Final = 20
_ARROW_REACH_MIN: Final = 300
_DEFINITIONS: Final = (
    "<style>text{font:13px sans-serif;fill:#222}.strong{font-weight:bold}.lane{stroke:#888}"
    ".cut{stroke:#c22;fill:#c22;stroke-width:2}.flight{stroke:#16c;stroke-width:2;marker-end:url(#head)}</style>"
    '<marker id="head" markerWidth="6" markerHeight="6" refX="6" refY="3" orient="auto">'
    '<path d="M0 0L6 3L0 6z" fill="#16c"/></marker><rect width="100%" height="100%" fill="white"/>'
)


class _Layout(NamedTuple):
    cut_x: int
    reach: int
    """The horizontal length of each arrow."""

    @property
    def width(self) -> int:
        return self.cut_x + self.reach + _MARGIN


def _layout(participants: tuple[str, ...], channels: list[ManifestChannel]) -> _Layout:
    """Leave room for the longest name, and for the count above the start of each arrow."""
    label_width = _CHARACTER_WIDTH * max([_LABEL_CHARACTERS_MIN, *map(len, participants)])
    digits = max((len(str(channel.messages)) for channel in channels), default=0)
    reach = max(_ARROW_REACH_MIN, _CHARACTER_WIDTH * (digits + 1) * (len(channels) + 1))
    return _Layout(_MARGIN + label_width + reach, reach)


def draw_cut(reader: EpochReader) -> str:
    """Return the SVG document of an epoch."""
    manifest = reader.manifest
    lanes = {name: _TOP + index * _LANE_HEIGHT for index, name in enumerate(reader.members)}
    busy = sorted((channel for channel in manifest.channels if channel.messages), key=lambda channel: -channel.messages)
    in_flight = plural(sum(channel.messages for channel in busy), "message")
    bottom = _TOP + len(lanes) * _LANE_HEIGHT
    drawn = busy[:CHANNELS_MAX]
    layout = _layout(reader.members, drawn)
    parts = [
        _text(_MARGIN, 30, f"Epoch {manifest.epoch} of {manifest.cluster}: {in_flight} in flight", "strong"),
        _text(layout.cut_x - 110, 70, "before the cut"),
        _text(layout.cut_x + 20, 70, "after the cut"),
        f'<path class="cut" d="M{layout.cut_x} 55V{bottom - _LANE_HEIGHT // 2}"/>',
    ]
    parts += [_lane(reader, name, y, layout) for name, y in lanes.items()]
    for number, channel in enumerate(drawn, 1):
        # Both ends shift to the right, so that arrows do not all cross the cut at one point.
        left = layout.cut_x - layout.reach + layout.reach * number // (len(drawn) + 1)
        summary, *messages = _describe(reader, channel)
        elements = [
            f'<path class="flight" d="M{left} {lanes[channel.source]}L{left + layout.reach} {lanes[channel.target]}"/>',
            _text(left - 10, lanes[channel.source] - 6, str(channel.messages)),
        ]
        for line in textwrap.wrap(summary, (layout.width - 2 * _MARGIN) // _CHARACTER_WIDTH):
            elements.append(_text(_MARGIN, bottom, line))
            bottom += _LEGEND_HEIGHT
        parts.append(_group([summary, *messages], *elements))
    if omitted := len(busy) - len(drawn):
        parts.append(_text(_MARGIN, bottom, f"Not drawn: {plural(omitted, 'channel')}. See `cleancut epoch messages`."))
    width, height = layout.width, bottom + _MARGIN
    root = f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" width="{width}" height="{height}">'
    return "\n".join([root, _DEFINITIONS, *parts, "</svg>\n"])


def _lane(reader: EpochReader, participant: str, y: int, layout: _Layout) -> str:
    agents = reader.snapshot(participant).agents
    queued = sum(agent.mailbox_count for agent in agents) + len(reader.unrouted(participant))
    return _group(
        [listed([agent.id for agent in agents])],
        f'<path class="lane" d="M{_MARGIN} {y}H{layout.width - _MARGIN}"/>',
        f'<circle class="cut" cx="{layout.cut_x}" cy="{y}" r="5"/>',
        _text(_MARGIN, y - 8, participant, "strong"),
        _text(_MARGIN, y + 18, f"{plural(len(agents), 'agent')}, {queued} queued or running"),
    )


def _describe(reader: EpochReader, channel: ManifestChannel) -> list[str]:
    """Return a summary of the channel, followed by its first messages."""
    envelopes = reader.channel(channel.source, channel.target)
    types = listed(sorted({envelope.type for envelope in envelopes}))
    summary = f"{channel.source}->{channel.target}: {plural(channel.messages, 'message')} ({types})"
    tooltip = [summary]
    for envelope in envelopes[:_TOOLTIP_MESSAGES]:
        body = json.dumps(shown_message(envelope)["body"], ensure_ascii=False)
        tooltip.append(f"{envelope.source} to {envelope.target}: {envelope.type} {body}")
    return tooltip


def _group(tooltip: list[str], *elements: str) -> str:
    title = "\n".join(escape(safe(line[:_TOOLTIP_CHARACTERS])) for line in tooltip)
    return f"<g><title>{title}</title>{''.join(elements)}</g>"


def _text(x: int, y: int, text: str, style: str = "") -> str:
    return f'<text class="{style}" x="{x}" y="{y}">{escape(safe(text))}</text>'
