"""Passes committed turns to the turn log, and their messages to the protocol state machine ("the machine").

Back-to-back turns are passed on together, which is much cheaper than one at a time. Take a turn that debits an account
and sends the credit to another participant. Three orderings keep that money from being lost or doubled:

* *Flush before yielding.* The debit is in the agent's state as soon as the turn commits, but the credit is in no
  channel until `flush`. A cut in between would save the debit and lose the credit. So whoever adds to the batch flushes
  it before control returns to the event loop, where a marker could arrive.
* *Log before send.* The machine holds an outgoing message until the log is durable up to the records that were written
  before it. If the credit came first, it could leave while a crash can still lose its turn. The restarted agent might
  then handle another message first and refuse the debit, although the receiver has the credit. Nothing here waits for
  the disk: later turns run meanwhile, and share the sync.
* *One order for both.* Recovery rebuilds mailboxes and channels by replaying the log. So anything else that is logged,
  such as a failure, a request or the loading of an agent, must come after a flush of the turns that preceded it.

With ``durability="epoch"`` there is no turn log. Only the first rule applies, because a crash rolls the sender and the
receiver back together.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import contextvars

    from participant.logs.turns.writer import Committed
    from participant.machine.events import Delivery
    from participant.runtime.execution.scheduling.interfaces import TurnListener, TurnLogger


class CommitBatch:
    """The turns that have committed since the last flush. Always empty between event loop callbacks."""

    def __init__(self, listener: TurnListener, context: contextvars.Context, log: TurnLogger | None) -> None:
        self._listener = listener
        self._context = context
        self.log = log
        """None if turns are not logged."""
        self.unlogged: list[Committed] = []
        self.sends: list[Delivery] = []

    def flush(self) -> None:
        """Give the messages of committed turns to the machine. That may deliver some to agents here."""
        # Log first: the machine holds back outgoing messages until their turns' records are durable.
        if self.unlogged:
            turns = self.unlogged
            self.unlogged = []
            assert self.log is not None, "turns are logged"
            self.log.turns(turns)
        if self.sends:
            sends = self.sends
            self.sends = []
            self._listener.turn_committed(sends)

    def send_now(self, sends: list[Delivery]) -> None:
        """Send requests or signals, which do not wait for a commit. The caller has logged them."""
        assert not self.unlogged, "messages must be logged in send order"
        if sends:
            # This may create the target agent, whose constructor must not see the variables of the caller's turn.
            self._context.copy().run(self._listener.turn_committed, sends)
        self._listener.wake()

    def discard(self) -> None:
        """Drop the batch, because its turns are being rolled back."""
        self.sends.clear()
        self.unlogged.clear()
