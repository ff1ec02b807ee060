"""``python -m simulations.chaos`` runs `simulations.processes.chaos`."""

import runpy

if __name__ == "__main__":
    runpy.run_module("simulations.processes.chaos", run_name="__main__", alter_sys=True)
