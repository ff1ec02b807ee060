"""Turns the digest of a request or a nested run into the `Identity` that the runtime compares on replay.

Clock readings and today's date may differ. A UUID always counts, because in a prompt it usually names an order.
"""

from __future__ import annotations

from typing import Final

from blake3 import blake3

from cleancut.adapters.identity.digest import Digest, ToolDigest, combine
from participant.agents.steps.heuristics.fresh import Fresh, Now, find_variables
from participant.agents.steps.identity import Fingerprint, Identity, OfferedTool, OfferedTools

_TOOL_DIGEST_BYTES: Final = 4
"""Each request records three for each tool. They only distinguish calls whose other input is equal."""


def identity_of(digest: Digest, tools: list[ToolDigest], now: Now, code_version: int) -> Identity:
    """Build the identity of an input. `tools` are those that its `digest` has set aside."""
    if not tools:
        return Identity(_fingerprint(digest, now))
    tools = sorted(set(tools))
    whole = combine("with tools", [digest, *(tool.definition for tool in tools)])
    entries = tuple(
        OfferedTool(_short(tool.name), _short(_canonical(tool.definition)), _short(_canonical(tool.bound)))
        for tool in tools
    )
    return Identity(_fingerprint(whole, now), tools=OfferedTools(entries, _fingerprint(digest, now), code_version))


def _fingerprint(digest: Digest, now: Now) -> Fingerprint:
    text = _canonical(digest)
    digests = blake3(text.encode()).digest(length=16), bytes.fromhex(digest.literal)
    return Fingerprint(digests, find_variables(text, now, Fresh.CLOCK | Fresh.DATE) if digest.variables else None)


def _canonical(digest: Digest) -> str:
    # The letter keeps the template from being taken for a UUID.
    return "\n".join([f"x{digest.template}", *digest.variables])


def _short(text: str) -> bytes:
    return blake3(text.encode(errors="surrogatepass")).digest(length=_TOOL_DIGEST_BYTES)
