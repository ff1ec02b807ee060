"""Runs the blocks of `Context.saga`. `participant.agents.sagas.rules` has the decisions."""
