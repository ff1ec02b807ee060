"""A participant that aborts at the end of ``async with`` instead of shutting down gracefully.

Use it to simulate a crash, or when the cluster is in no state to let a member leave.
"""

from participant import Participant


class AbruptParticipant(Participant):
    async def __aexit__(self, kind, error, trace):
        try:
            await self.abort()
        finally:
            await super().__aexit__(kind, error, trace)
