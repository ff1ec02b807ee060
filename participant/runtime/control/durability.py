"""Asks the coordinators for the cluster's durability, for a participant whose program names none.

That has to be known before it registers: with ``turn`` it first replays its log, and registers with what it has found there.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from participant.runtime.control.connection import CONNECT_SECONDS, ControlClient
from protocol.errors import ConfigError
from protocol.system.folder import read_description

if TYPE_CHECKING:
    import ssl
    from collections.abc import Callable

    from participant.config import ParticipantConfig
    from participant.runtime.build import Resources

log = logging.getLogger("cleancut.participant.control")

AGAIN_SECONDS: Final = 0.1
"""Pause before a coordinator that has just started is asked again."""
AWAY_SECONDS: Final = 0.5
"""Pause before coordinators that are away are asked again."""
_REFUSED: Final = "refused"


async def clusters_durability(
    config: ParticipantConfig, resources: Resources, given_up: Callable[[], bool], *, serves: bool
) -> str:
    """The cluster's durability; that of `config` if no coordinator tells it.

    A program may start its coordinators only after its participant, so this does not always wait for them. It does if a guess
    of ``epoch`` would most likely be refused; and at the first start of one that `serves`, since no code waits for that.
    """
    control, folder = resources.control, resources.folder
    if folder is None or not isinstance(control, ControlClient):
        return config.durability
    token, warned = resources.keys.participant_token(config.participant_id), False
    while not (told := await _ask_all(control, token)) and config.durability != "turn" and not given_up():
        from participant.runtime.turn_log.base import BASE_NAME

        if await asyncio.to_thread(folder.has, BASE_NAME):
            why = "has a log of turns"
        elif not resources.entered and (serves or await asyncio.to_thread(_was_made_with_turn, config)):
            why = "starts for the first time"
        else:
            break
        if not warned:
            warned = True
            log.warning(
                "%s %s, and waits for a coordinator to tell the cluster's durability (%s); "
                "one that names its durability starts without",
                config.id,
                why,
                ", ".join(control.urls),
            )
        await asyncio.sleep(AWAY_SECONDS)
    return told if told in {"epoch", "turn"} else config.durability


def _was_made_with_turn(config: ParticipantConfig) -> bool:
    """Whether the secret lies in a folder of ``cleancut keys init --durability turn``. Blocks."""
    with suppress(ConfigError):
        described = read_description("secret_file", Path(config.secret_file).parent) if config.secret_file else {}
        return (described.get("cluster"), described.get("durability")) == (config.cluster, "turn")
    return False


async def _ask_all(control: ControlClient, token: str) -> str:
    """The first answer; "": there is none. All are asked at once, so one that hangs holds nothing up."""
    asked = [asyncio.ensure_future(_ask(url, token, control.tls)) for url in control.urls]
    try:
        for answer in asyncio.as_completed(asked):
            if told := await answer:
                return told
        return ""
    finally:
        for each in asked:
            each.cancel()
        await asyncio.wait(asked)


async def _ask(url: str, token: str, tls: ssl.SSLContext | None) -> str:
    """The answer of one coordinator. If it refuses us, the control connection will say why."""
    from participant.runtime.transports.websocket.opening import NotUpgraded, connect

    with suppress(OSError):  # `TimeoutError` is one
        async with asyncio.timeout(CONNECT_SECONDS):
            while True:
                try:
                    (await connect(f"{url}/v1/participant?only=durability", bytes_max=0, token=token, tls=tls)).abort()
                except NotUpgraded as answer:
                    told = answer.headers.get("cleancut-durability", _REFUSED if answer.status < 500 else "")
                else:
                    told = _REFUSED  # it is of another version
                if told != "unknown":
                    return told
                await asyncio.sleep(AGAIN_SECONDS)
    return ""
