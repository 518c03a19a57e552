"""Says what a subcommand for a remote run needs before and after it is forwarded."""

import signal
from typing import Any

from msgspec import Struct

from cluster_reconciler.actors.interfaces.cli import exit_codes
from cluster_reconciler.actors.interfaces.cli.arguments import Options
from cluster_reconciler.actors.interfaces.controller import requests
from cluster_reconciler.actors.runs.control.run_dir.controlled import RemoteRun
from cluster_reconciler.actors.runs.control.run_dir.projects import (
    canonical_path,
    cwd_and_project_file,
)

READS_FILE = {"apply", "restart", "start", "scale"}
"""The subcommands that make the reconciler read the project's files.  The files are therefore
uploaded to the controller host before these subcommands run.
"""
INTERRUPTED = exit_codes.signal_exit_code(signal.SIGINT)


class ForwardedCommand(Struct, frozen=True):
    """A parsed subcommand that will be forwarded to the controller of a remote run."""

    verb: str
    runs: list[RemoteRun]
    """The runs that it may be meant for, the likeliest first.  All are on one controller."""
    name: str | None
    """The name by which the controller selects the run, or None if it goes by the directory."""
    arguments: list[str]
    """The positional arguments, without the run's name."""
    adds_name: bool = False
    """Whether `name` comes from the run's record, and not from the command line."""

    @property
    def run(self) -> RemoteRun:
        """Return the run that the subcommand is most likely meant for."""
        return self.runs[0]

    @property
    def shape_file_arguments(self) -> list[str]:
        """Return the shape files that the command line names."""
        return self.arguments if self.verb == "apply" else []

    @property
    def rereads_run_shape_file(self) -> bool:
        """Return whether the subcommand makes the reconciler reread the run's shape file."""
        return self.verb in READS_FILE and bool(self.run.file) and not self.shape_file_arguments

    @property
    def shape_file_for_upload(self) -> str | None:
        """Return the shape file whose project is uploaded to the controller first, or None."""
        if self.shape_file_arguments:
            return self.shape_file_arguments[0]
        return self.run.file if self.rereads_run_shape_file else None

    @property
    def needs_settings_recovered(self) -> bool:
        """Return whether the remote run's settings must be reconstructed before forwarding.

        Subcommands such as `fetch` need those settings, and this machine may have no saved record
        of the run.
        """
        return self.verb in {*READS_FILE, "wait", "down", "fetch"} and not self.run.saved_at

    @property
    def needs_secrets(self) -> bool:
        """Return whether the controller needs the run's secrets to carry out this subcommand."""
        return self.verb in {*READS_FILE, "cancel", "wait", "down"}

    def ends_with_download(self, code: int) -> bool:
        """Return whether to fetch outputs and records after the subcommand exits with `code`."""
        if self.verb in {"wait", "down"}:
            return code != INTERRUPTED
        # `cancel` and `start` also work on a run that has ended.  They then write new job records
        # on the controller, which this machine must download.
        if self.verb in {"cancel", "start"}:
            has_ended = bool(self.run.saved_at) and not self.run.is_open
            return has_ended and code == exit_codes.DONE
        return False

    def build_request(self, words: list[str]) -> requests.Verb:
        """Return the request that makes the controller run the command line `words`."""
        overrides: dict[str, Any] = {"run": self.name}
        if self.shape_file_arguments:
            return requests.Verb(
                words, overrides, {"names": [*map(canonical_path, self.shape_file_arguments)]}
            )
        return requests.Verb(words, overrides if self.adds_name else {})


def parse_forwarded_command(runs: list[RemoteRun], options: Options) -> ForwardedCommand:
    """Separate the run's name from the other arguments of a subcommand for one of `runs`."""
    verb = str(options.verb)
    words = getattr(options, "names", [])
    if options.run:
        return ForwardedCommand(verb, runs, options.run, words)
    if words and verb != "cp" and runs[0].matches_name(words[0]):
        return ForwardedCommand(verb, runs, words[0], words[1:])
    if _must_send_run_name(runs):
        return ForwardedCommand(verb, runs, runs[0].name, words, adds_name=True)
    return ForwardedCommand(verb, runs, None, words)


def _must_send_run_name(runs: list[RemoteRun]) -> bool:
    """Return whether to add the run's name to a forwarded subcommand that names no run."""
    run = runs[0]
    has_one_name = len(runs) == 1 and len(run.names) == 1 and bool(run.name)
    # Omit the name if the current directory is in the run's project.  The controller then selects
    # the run by directory, and can leave `-r NAME` out of the commands that it suggests.
    _, project = cwd_and_project_file()
    return has_one_name and run.file != str(project)
