"""Code that tests of several folders share. It contains no tests."""
