"""``python -m simulations.raft`` runs `simulations.components.raft`."""

import runpy

if __name__ == "__main__":
    runpy.run_module("simulations.components.raft", run_name="__main__", alter_sys=True)
