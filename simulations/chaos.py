"""``python -m simulations.chaos`` runs `simulations.real.chaos`."""

import runpy

if __name__ == "__main__":
    runpy.run_module("simulations.real.chaos", run_name="__main__", alter_sys=True)
