"""``cleancut quickstart``: one team is killed in the middle of a call, first without Cleancut and then with it."""
