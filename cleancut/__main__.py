"""``python -m cleancut``: the command ``cleancut``, if its script is not on the PATH."""

from __future__ import annotations

from participant.hidden import require_package

if __name__ == "__main__":
    require_package("coordinator", "certificate_expiry")

    from coordinator.cli import main

    main()
