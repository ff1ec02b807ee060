"""What an agent with ``undo=`` keeps of its turns, and the turns that go back. It is imported only when needed."""
