"""The subcommands for a run that another process manages."""
