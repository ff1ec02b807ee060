"""The same work for Cleancut and its peers, and the table that compares them."""
