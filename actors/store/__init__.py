"""The file with which the next process takes a run over, and the first state made from it."""
