"""What `cleancut ui` runs: a server for the page, and its way to a folder or cluster."""
