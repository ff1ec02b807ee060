"""Which tasks a bulk action applies to. `protocol.offline.tasks.read_selection` checks it."""

import msgspec


class TaskSelection(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The tasks of a bulk action: those that match all filters of the task list, or those with these `tokens`."""

    labels: dict[str, str] = {}
    state: str = ""
    kind: str = ""
    prefix: str = ""
    tokens: list[str] | None = None
    except_done: bool = False
    """The filters leave out tasks that are listed as done. Such a task may still have timers."""
    dry_run: bool = False
    confirm: bool = False
    """Also retry workflows that have acted on their errors."""
