"""The messages that a conversation agent handles, independent of its framework."""

# ruff: noqa: ANN401 - a part of a message in the form of any framework

from __future__ import annotations

import base64
import mimetypes
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

_MEDIA = {"image": "image/*", "audio": "audio/*", "video": "video/*"}
"""Fallback media types for a part that only says that it is an image, audio or video."""


@dataclass(frozen=True)
class Attachment:
    """An image, a document or another file in a `Say`. Use `of` to create one from bytes."""

    url: str = ""
    """Where the model's provider fetches it, or a ``data:`` URL."""
    media_type: str = ""
    """Such as ``application/pdf``. By default it is taken from the URL or the name."""
    name: str = ""
    file_id: str = ""
    """Used instead of `url` for a file that was uploaded to the provider."""
    detail: str = ""
    """The image detail level, for providers that accept ``low`` or ``high``."""

    def __post_init__(self) -> None:
        if bool(self.url) == bool(self.file_id):
            raise ValueError("an attachment needs either a url or a file_id. For bytes, use Attachment.of")
        if not self.media_type:
            object.__setattr__(self, "media_type", _guessed(self.url, self.name))

    @classmethod
    def of(cls, data: bytes, media_type: str, name: str = "") -> Attachment:
        """Create an attachment that is embedded in the message."""
        return cls(f"data:{media_type};base64,{base64.b64encode(data).decode()}", media_type, name)


def _guessed(url: str, name: str) -> str:
    return mimetypes.guess_type(url[:2000].partition("?")[0])[0] or mimetypes.guess_type(name)[0] or ""


def _part(part: Any) -> str | Attachment:
    """Convert a message part from the format of OpenAI, Anthropic, LangChain or pydantic-ai."""
    if isinstance(part, str | Attachment):
        return part
    flat = dict(part if isinstance(part, Mapping) else getattr(part, "__dict__", {}))
    part_type = str(flat.get("type") or flat.get("kind") or type(part).__name__)
    for inner in ("image_url", "file", "input_audio", "source"):
        flat |= flat.pop(inner) if isinstance(flat.get(inner), Mapping) else {}

    def first(*names: str) -> Any:
        return next(filter(None, map(flat.get, names)), "")

    if "text" in part_type and isinstance(text := flat.get("text", flat.get("content")), str):
        return text
    url = first("url", "image_url", "file_url")
    name = first("filename", "name")
    media = first("media_type", "mime_type", "_media_type") or (first("format") and f"audio/{first('format')}")
    media = (
        media or _guessed(url, name) or next((wildcard for word, wildcard in _MEDIA.items() if word in part_type), "")
    )
    if data := first("data", "base64", "file_data"):
        data = data if isinstance(data, str) else base64.b64encode(data).decode()
        if data.startswith("data:"):
            url = data
            media = _guessed(data, name)
        else:
            url = f"data:{media};base64,{data}"
    if not url and not first("file_id"):
        raise TypeError(
            f"Say cannot take a part of the sort {part_type}: give it texts, and an Attachment for each file"
        )
    detail = first("detail") or (flat.get("vendor_metadata") or {}).get("detail", "")
    return Attachment(url, media, name, first("file_id"), detail)


@dataclass(frozen=True, init=False)
class Say:
    """The user's next message. A plain `str` is converted to this. The reply is the final text or the typed output.

    The turn streams the model's text as `Words`, and may stream a `Line` for each tool call and its result.

    Args:
        text: A string, or a list of strings and files. A file is an `Attachment`, or a part in a framework's format.
        parts: Further strings and files, which follow the text.

    Raises:
        TypeError: A part is neither a text nor a file.
    """

    text: str
    parts: tuple[str | Attachment, ...] = field(default=(), kw_only=True)
    __cleancut_optional__ = "parts"

    def __init__(self, text: str | Sequence[Any], parts: Sequence[Any] = ()) -> None:
        if isinstance(text, list | tuple):
            given = [*map(_part, text), *parts]
            text, parts = (given[0], given[1:]) if given and isinstance(given[0], str) else ("", given)
        object.__setattr__(self, "text", text)
        object.__setattr__(self, "parts", tuple(map(_part, parts)))

    def __repr__(self) -> str:
        return f"{type(self).__qualname__}(text={self.text!r}{f', parts={self.parts!r}' if self.parts else ''})"

    @property
    def content(self) -> list[str | Attachment]:
        """The text, if there is one, and the parts."""
        return [self.text, *self.parts] if self.text or not self.parts else [*self.parts]


@dataclass(frozen=True, init=False)
class SayWith(Say):
    """A `Say` with settings for this message only, such as the user or the model.

    Args:
        text: As for `Say`.
        parts: As for `Say`.
        settings: Plain data for the ``configure=`` function of the conversation's kind. It is stored with the message.
    """

    # A field of `Say` itself would change the digest of every recorded step that took one.
    settings: dict[str, Any] = field(kw_only=True)

    def __init__(self, text: str | Sequence[Any], parts: Sequence[Any] = (), *, settings: Mapping[str, Any]) -> None:
        super().__init__(text, parts)
        object.__setattr__(self, "settings", dict(settings))


@dataclass(frozen=True)
class History:
    """Asks for the conversation as a ``list[Line]``. It is answered at once, also while a turn runs."""


@dataclass(frozen=True)
class DeleteChat:
    """A user deletes a chat. A conversation forgets itself; a plain agent needs a handler that calls ``ctx.forget``."""


@dataclass(frozen=True)
class Line:
    """One entry of a conversation's human-readable transcript."""

    role: Literal["user", "assistant", "call", "result"]
    """``call``: the model calls a tool. ``result``: what the tool has returned."""
    text: str
    """For a call, its arguments as JSON. An attached file appears as ``[name]``."""
    tool: str = ""
    """The tool's name, for a call and a result."""
    id: str = field(default="", compare=False, repr=False, kw_only=True)
    """Stable, and unique in the conversation. This field and the next ones are empty in the earliest saved lines."""
    input: str = field(default="", compare=False, repr=False, kw_only=True)
    """The token of the input that caused it, as ``undo`` and ``copy`` take it."""
    call_id: str = field(default="", compare=False, repr=False, kw_only=True)
    """For a call and its result, the `id` of the call."""
    speaker: str = field(default="", compare=False, repr=False, kw_only=True)
    """See `Words.speaker`."""
    inner: bool = field(default=False, compare=False, repr=False, kw_only=True)
    """A call or result of a nested run or of a node's own code, and not of the conversation's model."""
    declined: bool = field(default=False, compare=False, repr=False, kw_only=True)
    """For a result: the call was not made, because its approval was declined."""

    __cleancut_unchanging__ = True  # change detection can skip the lines of a long transcript
