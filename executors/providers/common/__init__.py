"""What the built-in providers share."""
