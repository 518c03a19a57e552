"""Shows that a refactoring changes no decision, by replaying the traces of an earlier commit."""
