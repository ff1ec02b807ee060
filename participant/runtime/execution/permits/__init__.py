"""Gets the permits that limited steps need. It is loaded with the first such step."""
