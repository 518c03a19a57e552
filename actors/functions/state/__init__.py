"""Finds the values that a script has set in its own modules, which its calls must get too."""
