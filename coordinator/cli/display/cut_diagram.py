"""Draws a stored epoch as SVG: a line for each participant, the cut, and the messages that cross it.

An epoch records the order of events and not their times, so the horizontal axis only separates before from after.
"""

from __future__ import annotations

import json
from html import escape
from typing import TYPE_CHECKING, Final

from coordinator.cli.display.output import listed, plural, safe
from protocol.offline.reader import shown_message

if TYPE_CHECKING:
    from protocol.epochs.manifest import ManifestChannel
    from protocol.offline.reader import EpochReader

CHANNELS_MAX: Final = 24
"""More arrows are unreadable, so only the fullest channels are drawn."""
_TOOLTIP_MESSAGES: Final = 10
_TOOLTIP_CHARACTERS: Final = 200
_WIDTH: Final = 960
_MARGIN: Final = 20
_CUT_X: Final = 580
_TOP: Final = 110
_LANE_HEIGHT: Final = 70
_LEGEND_HEIGHT: Final = 20
_ARROW_REACH: Final = 300
_DEFINITIONS: Final = (
    "<style>text{font:13px sans-serif;fill:#222}.strong{font-weight:bold}.lane{stroke:#888}"
    ".cut{stroke:#c22;fill:#c22;stroke-width:2}.flight{stroke:#16c;stroke-width:2;marker-end:url(#head)}</style>"
    '<marker id="head" markerWidth="6" markerHeight="6" refX="6" refY="3" orient="auto">'
    '<path d="M0 0L6 3L0 6z" fill="#16c"/></marker><rect width="100%" height="100%" fill="white"/>'
)


def draw_cut(reader: EpochReader) -> str:
    """Return the SVG document of an epoch."""
    manifest = reader.manifest
    lanes = {name: _TOP + index * _LANE_HEIGHT for index, name in enumerate(reader.members)}
    busy = sorted((channel for channel in manifest.channels if channel.messages), key=lambda channel: -channel.messages)
    in_flight = plural(sum(channel.messages for channel in busy), "message")
    bottom = _TOP + len(lanes) * _LANE_HEIGHT
    parts = [
        _text(_MARGIN, 30, f"Epoch {manifest.epoch} of {manifest.cluster}: {in_flight} in flight", "strong"),
        _text(_CUT_X - 110, 70, "before the cut"),
        _text(_CUT_X + 20, 70, "after the cut"),
        f'<path class="cut" d="M{_CUT_X} 55V{bottom - _LANE_HEIGHT // 2}"/>',
    ]
    parts += [_lane(reader, name, y) for name, y in lanes.items()]
    drawn = busy[:CHANNELS_MAX]
    for number, channel in enumerate(drawn, 1):
        # Both ends shift to the right, so that arrows do not all cross the cut at one point.
        left = _CUT_X - _ARROW_REACH + _ARROW_REACH * number // (len(drawn) + 1)
        parts.append(_arrow(reader, channel, lanes, left, legend_y=bottom))
        bottom += _LEGEND_HEIGHT
    if omitted := len(busy) - len(drawn):
        parts.append(_text(_MARGIN, bottom, f"Not drawn: {plural(omitted, 'channel')}. See `cleancut epoch messages`."))
    root = f'<svg xmlns="http://www.w3.org/2000/svg" width="{_WIDTH}" height="{bottom + _MARGIN}">'
    return "\n".join([root, _DEFINITIONS, *parts, "</svg>\n"])


def _lane(reader: EpochReader, participant: str, y: int) -> str:
    agents = reader.snapshot(participant).agents
    queued = sum(agent.mailbox_count for agent in agents) + len(reader.unrouted(participant))
    return _group(
        [listed([agent.id for agent in agents])],
        f'<path class="lane" d="M{_MARGIN} {y}H{_WIDTH - _MARGIN}"/>',
        f'<circle class="cut" cx="{_CUT_X}" cy="{y}" r="5"/>',
        _text(_MARGIN, y - 8, participant, "strong"),
        _text(_MARGIN, y + 18, f"{plural(len(agents), 'agent')}, {queued} queued or running"),
    )


def _arrow(reader: EpochReader, channel: ManifestChannel, lanes: dict[str, int], left: int, *, legend_y: int) -> str:
    envelopes = reader.channel(channel.source, channel.target)
    types = listed(sorted({envelope.type for envelope in envelopes}))
    summary = f"{channel.source}->{channel.target}: {plural(channel.messages, 'message')} ({types})"
    tooltip = [summary]
    for envelope in envelopes[:_TOOLTIP_MESSAGES]:
        body = json.dumps(shown_message(envelope)["body"], ensure_ascii=False)
        tooltip.append(f"{envelope.source} to {envelope.target}: {envelope.type} {body}")
    return _group(
        tooltip,
        f'<path class="flight" d="M{left} {lanes[channel.source]}L{left + _ARROW_REACH} {lanes[channel.target]}"/>',
        _text(left - 10, lanes[channel.source] - 6, str(channel.messages)),
        _text(_MARGIN, legend_y, summary),
    )


def _group(tooltip: list[str], *elements: str) -> str:
    title = "\n".join(escape(safe(line[:_TOOLTIP_CHARACTERS])) for line in tooltip)
    return f"<g><title>{title}</title>{''.join(elements)}</g>"


def _text(x: int, y: int, text: str, style: str = "") -> str:
    return f'<text class="{style}" x="{x}" y="{y}">{escape(safe(text))}</text>'
