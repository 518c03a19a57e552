"""Rents machines at Amazon EC2."""
