"""The verb `run`: a job without a shape file."""
