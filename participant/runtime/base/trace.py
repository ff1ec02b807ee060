"""Propagates the current OpenTelemetry trace context in message headers."""

from __future__ import annotations

import sys
from collections.abc import Mapping

from protocol.headers import Headers, checked_headers, trace_of


def current_trace() -> dict[str, str]:
    """Return the current span as W3C trace headers. Never imports OpenTelemetry itself."""
    current_span = getattr(sys.modules.get("opentelemetry.trace"), "get_current_span", None)
    if current_span is None:
        return {}
    span = current_span().get_span_context()
    if not span.is_valid:
        return {}
    return trace_of(f"00-{span.trace_id:032x}-{span.span_id:016x}-{span.trace_flags:02x}", span.trace_state.to_header())


def input_headers(given: Mapping[str, str] | None, labels: Mapping[str, str] | None = None) -> Headers:
    """Return the sender's headers and labels, plus the current span. Raises `LimitExceeded`."""
    if given is None and labels is None:
        return tuple(current_trace().items()) if "opentelemetry.trace" in sys.modules else ()
    headers = dict(checked_headers({} if given is None else given, labels))
    return tuple((headers if "traceparent" in headers else headers | current_trace()).items())
