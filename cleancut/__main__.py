"""``python -m cleancut``: the command ``cleancut``, if its script is not on the PATH."""

from __future__ import annotations

from participant.hidden import demand_package

if __name__ == "__main__":
    demand_package("coordinator", "certificate_ends")

    from coordinator.cli import main

    main()
