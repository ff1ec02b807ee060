"""Versions of an application that run side by side."""

from participant.agents.agent import Agent, handler
from participant.agents.messaging.messages import MessageRegistry
from participant.agents.versions.policy import MessageVersions
from protocol.control.catalogs import Catalog, CatalogStatus

TILL = "till/a"


class Release:
    """One version of a program whose till handles these types."""

    def __init__(self, handled):
        class Till(Agent, kind="till"):
            @handler
            def on_message(self, ctx, received: handled): ...

        self.registry = MessageRegistry.of_agents([Till])
        self.versions = MessageVersions([Till], self.registry)
        self.live = CatalogStatus(Catalog(("till",), self.versions.catalog), live=True)
        self.gone = CatalogStatus(self.live.catalog, live=False)

    def outcome(self, sent):
        mismatch = self.versions.mismatch(TILL, *MessageRegistry().encode(sent))
        if mismatch is None:
            return "handled"
        return "held" if mismatch.in_rollout else "undone"


def rollout(old_types, new_types):
    releases = Release(old_types), Release(new_types)
    for release in releases:
        release.versions.update([other.live for other in releases], 0)
    return releases
