"""The code that the built-in providers share."""
