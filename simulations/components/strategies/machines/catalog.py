"""The simulated checkpointing strategies by name, in the order in which reports list them."""

from __future__ import annotations

from typing import Final

from simulations.components.strategies.machines.aligned import Aligned
from simulations.components.strategies.machines.base import (
    Machine,
)
from simulations.components.strategies.machines.chandy_lamport import ChandyLamport
from simulations.components.strategies.machines.induced import Bcs, Hmnr
from simulations.components.strategies.machines.logged import Logged
from simulations.components.strategies.machines.uncoordinated import Uncoordinated

STRATEGIES: Final[dict[str, type[Machine]]] = {
    "chandy-lamport": ChandyLamport,
    "aligned": Aligned,
    "uncoordinated": Uncoordinated,
    "bcs": Bcs,
    "hmnr": Hmnr,
    "log-based": Logged,
}
