"""What the kinds of conversations share."""

from __future__ import annotations

from typing import NoReturn

from participant import Agent, Context, Rejected, value


class KeepsCalls(Agent):
    """Rejects a message whose tool has failed, and still keeps the calls. They may have acted, so the model must know of them."""

    failure_of_tool = value(list[str], default=[])
    """The last such message: its id, the tool, and the text for its caller."""

    async def commit_and_reject(self, ctx: Context, failure: Rejected) -> NoReturn:
        """Save the state as it is, and raise what `tool_failure` has given."""
        self.failure_of_tool = [ctx.message_id.hex(), vars(failure)["tool"], str(failure)]
        await ctx.commit()
        raise failure

    def reject_again(self, ctx: Context) -> None:
        """Call this at the top of the handler, which starts anew if a crash has come right after that commit."""
        if self.failure_of_tool[:1] == [ctx.message_id.hex()]:
            _, tool, text = self.failure_of_tool
            raise Rejected(text, tool=tool)
