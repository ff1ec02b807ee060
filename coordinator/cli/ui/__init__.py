"""The local web server behind `cleancut ui`, and its access to a folder or cluster."""
