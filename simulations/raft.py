"""``python -m simulations.raft`` runs `simulations.small.raft`."""

import runpy

if __name__ == "__main__":
    runpy.run_module("simulations.small.raft", run_name="__main__", alter_sys=True)
