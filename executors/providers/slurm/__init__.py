"""Nodes as jobs of a Slurm cluster."""
