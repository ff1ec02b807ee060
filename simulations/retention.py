"""``python -m simulations.retention`` runs `simulations.small.retention`."""

import runpy

if __name__ == "__main__":
    runpy.run_module("simulations.small.retention", run_name="__main__", alter_sys=True)
