"""Records a release's public interfaces, and compares this checkout with them."""
