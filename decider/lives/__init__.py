"""The rules for groups with a lifecycle: restarts on the same machine, jobs, gangs and steps."""
