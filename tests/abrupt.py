"""For tests in which the end of ``async with`` stands for a crash, or in which the cluster could not let
anybody leave.
"""

from participant import Participant


class AbruptParticipant(Participant):
    async def __aexit__(self, kind, error, trace):
        try:
            await self.abort()
        finally:
            await super().__aexit__(kind, error, trace)
