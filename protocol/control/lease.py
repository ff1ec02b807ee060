"""The effect lease: for how long a participant may begin what must not be done twice.

A participant that is cut off does not learn that its agents have gone to another one. So it begins a step only within
`EFFECT_LEASE_NS` of a moment at which no later incarnation had begun. The leader can tell it so, and so can the store, whose
fence is raised before an incarnation begins. Whoever has its agents afterwards waits until that time is over.
"""

from __future__ import annotations

from typing import Literal, TypeAlias

LeaseRule: TypeAlias = Literal["none", "lenient", "strict"]
"""What a participant does if it cannot renew its lease.

``strict``: it waits, because the cluster may give its agents to others. ``lenient``: it goes on, unless the store shows that
it was replaced. ``none``: it needs no lease, because its coordinator is in its own process, or there are no rollbacks.
"""
