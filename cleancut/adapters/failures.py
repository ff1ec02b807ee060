"""Reads the error of any model's client: whether it passes, needs its account mended, or is the model's last word. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress
from types import SimpleNamespace
from typing import Any, Final, Literal, NamedTuple, TypeAlias

from participant.agents.failures.pauses import errors_in, headers_of, said_by

Sort: TypeAlias = Literal["outage", "account", "refusal", "unknown"]
"""``outage``: it passes by itself. ``account``: it passes once somebody has mended a key or a balance. ``refusal``: the
same request always gets it. ``unknown``: the error does not say."""

_BROKEN: Final = re.compile(
    r"^(OSError|TransportError|ClientPayloadError|HTTPClientError|OperationalError|InterfaceError)$"
    r"|Connect(ion)?Error$|Timeout"
)
"""Classes of Python, of HTTP clients and of databases. They are known by name, so none has to be imported."""
_IN_ANSWER: Final = frozenset(
    {"APIError", "APIStatusError", "ModelAPIError", "ModelBehaviorError", "EventStreamError", "ResponseError"}
)
"""What clients and frameworks raise for a failure that comes after the status 200."""
_OF_ACCOUNT: Final = re.compile(
    r"insufficient_quota|credit balance is too low|billing_(error|hard_limit|not_active)|authentication_error"
    r"|API_KEY_INVALID|API key (not valid|expired)|ExpiredToken|specified (workspace )?API usage limits"
)
"""OpenAI says so with 429, and Anthropic, Google and Bedrock with 400."""
_OF_REQUEST: Final = re.compile(
    r"context_length_exceeded|exceeds the context window|invalid_request_error|invalid_prompt|[vV]alidationException"
    # All other codes of OpenAI's ResponseError, except server_error, rate_limit_exceeded and vector_store_timeout.
    r"|data_residency_mismatch|bio_policy|_policy_violation|invalid_(base64_)?image|unsupported_image_media_type"
    r"|image_(too_large|too_small|parse_error|file_too_large|file_not_found)|empty_image_file|failed_to_download_image"
    r"|response\.incomplete.*(max_output_tokens|content_filter)"
)
"""Refusals that come inside a stream, and so have no status of their own."""


class Failure(NamedTuple):
    """What an error says."""

    sort: Sort
    status: int = 0
    """Of HTTP; 0: there is none."""


def failure_of(error: BaseException, *, of_model: bool = True) -> Failure:
    """Read an error and those that are wrapped in it. `of_model`: it is known to come from a request to a model.

    Of a group, as of a model with its fallbacks, the member counts that leaves most hope.
    """
    errors = list(errors_in(error))
    if group := next((each for each in errors if isinstance(each, BaseExceptionGroup)), None):
        return most_hopeful([failure_of(each, of_model=of_model) for each in group.exceptions])
    status, said = next(filter(None, map(_status, errors)), 0), " ".join(map(said_by, errors))
    advice = next(filter(None, (headers_of(each).get("x-should-retry") for each in errors)), None)
    classes = {cls.__name__ for each in errors for cls in type(each).__mro__}
    sort: Sort = "unknown"
    if status in {401, 402, 403} or (of_model and status in {0, 400, 429} and _OF_ACCOUNT.search(said)):
        sort = "account"
    elif of_model and status in {0, 429} and "Request too large" in said:
        # This request alone exceeds the account's tokens per minute, so waiting cannot help.
        return Failure("refusal", 429)
    elif status in {408, 409, 424, 429} or status >= 500:
        sort = "account" if advice == "false" else "outage"
    elif status:
        sort = "outage" if advice == "true" else "refusal"
    elif of_model and _OF_REQUEST.search(said):
        sort, status = "refusal", 400
    elif any(map(_BROKEN.search, classes)) or (of_model and classes & _IN_ANSWER):
        sort = "outage"
    return Failure(sort, status)


def most_hopeful(failures: list[Failure]) -> Failure:
    """The one of several failures that decides whether there is another attempt."""
    return min(failures, key=lambda each: ("outage", "account", "unknown", "refusal").index(each.sort))


def _status(error: BaseException) -> int:
    with suppress(Exception):  # it may be of any class, with any code of its own
        response: Any = getattr(error, "response", None)
        if isinstance(response, Mapping):
            response = SimpleNamespace(status=response.get("ResponseMetadata", {}).get("HTTPStatusCode"))  # botocore's
        found = (getattr(each, name, None) for name in ("status_code", "status", "code") for each in (error, response))
        return next((int(each) for each in found if isinstance(each, int) and 400 <= each < 600), 0)
    return 0
