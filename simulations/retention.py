"""``python -m simulations.retention`` runs `simulations.components.retention`."""

import runpy

if __name__ == "__main__":
    runpy.run_module("simulations.components.retention", run_name="__main__", alter_sys=True)
