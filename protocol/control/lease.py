"""The effect lease, which limits how long a participant may start non-repeatable steps.

A partitioned participant does not learn that its agents were moved. It therefore starts a step only within
`EFFECT_LEASE_NS` of a time at which its incarnation was confirmed to be the newest. Either the leader or the store can
confirm that, since the store's fence is raised before an incarnation starts. The agents' next host waits for the lease
to expire.
"""

from __future__ import annotations

from typing import Literal, TypeAlias

LeaseRule: TypeAlias = Literal["none", "lenient", "strict"]
"""What a participant does if it cannot renew its lease.

``strict``: it waits, because the cluster may give its agents to others. ``lenient``: it continues, unless the store
shows that it was replaced. ``none``: it needs no lease, because its coordinator is in its own process, or there are no
rollbacks.
"""
