"""Selects agents by their ids or by a pattern, for operations on many at once. No I/O."""

from __future__ import annotations

import fnmatch
import re
from collections.abc import Iterable

from protocol.errors import IllegalName, Refused
from protocol.ids import agent_id
from protocol.prefixes import common_prefix


class AgentPattern:
    """``kind/name``, where ``*`` in the name matches any text, and ``?`` one character. Raises `Refused`."""

    def __init__(self, text: str) -> None:
        try:
            self.text: str = agent_id(text)
        except IllegalName as error:
            remedy = "write one kind, and wildcards only in the name, as in customer/test-*"
            raise Refused("bad-value", f"not a pattern of agents: {error.problem}; {remedy}") from None
        self.kind = text.partition("/")[0]
        self.prefix: str = re.split(r"[*?]", text)[0]
        """What all selected ids start with."""
        # Names may contain brackets, so they are literal.
        self._expression = re.compile(fnmatch.translate(text.replace("[", "[[]")))

    def __contains__(self, agent: str) -> bool:
        return self._expression.match(agent) is not None


class AgentNames:
    """Some agents, with the interface of `AgentPattern`."""

    def __init__(self, agents: Iterable[str]) -> None:
        self.ids = frozenset(agents)
        self.prefix = common_prefix(self.ids)

    def __contains__(self, agent: str) -> bool:
        return agent in self.ids


AgentSelection = AgentPattern | AgentNames
