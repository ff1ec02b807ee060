"""The frozen heuristics behind rows 1 and 2 of `participant.agents.steps.verdicts`. No I/O.

They decide which values identify a call. Stored digests depend on them, and no heuristic can tell what a program means.
So add none: answer a new complaint with a better message, or with a declaration such as ``intent=``.

`forms` reads the program's values, and `library_types` and `contents` read the objects of libraries. `fresh` finds
clock readings. `long_lived` names the objects that outlive a turn, and `step_changes` hides what steps have changed.
"""
