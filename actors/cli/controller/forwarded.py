"""Says what a subcommand for a remote run needs before and after it is forwarded."""

import signal
from typing import Any

from msgspec import Struct

from cluster_reconciler.actors.cli import exit_codes
from cluster_reconciler.actors.cli.arguments import Options
from cluster_reconciler.actors.control.run_dir.controlled import Controlled
from cluster_reconciler.actors.control.run_dir.projects import full_name, whereabouts
from cluster_reconciler.actors.ssh_controller import requests

READS_FILE = {"apply", "restart", "start", "scale"}
"""The subcommands that make the reconciler read the project's files.  The files are therefore
uploaded to the controller host before these subcommands run.
"""
INTERRUPTED = exit_codes.after_signal(signal.SIGINT)


class ForwardedCommand(Struct, frozen=True):
    """A subcommand for a run on a controller, with the run's name told apart from its arguments."""

    verb: str
    runs: list[Controlled]
    """The runs that it may be meant for, the likeliest first.  All are on one controller."""
    name: str | None
    """The name by which the controller selects the run, or None if it goes by the directory."""
    arguments: list[str]
    """The positional arguments, without the run's name."""
    adds_name: bool = False
    """Whether `name` comes from the run's record, and not from the command line."""

    @property
    def run(self) -> Controlled:
        """Return the run that the subcommand is most likely meant for."""
        return self.runs[0]

    @property
    def given_files(self) -> list[str]:
        """Return the shape files that the command line names."""
        return self.arguments if self.verb == "apply" else []

    @property
    def reads_own_file(self) -> bool:
        """Return whether the reconciler will read the shape file that the run already has."""
        return self.verb in READS_FILE and bool(self.run.file) and not self.given_files

    @property
    def file_to_load(self) -> str | None:
        """Return the shape file that says what to upload, or None if nothing is uploaded."""
        if self.given_files:
            return self.given_files[0]
        return self.run.file if self.reads_own_file else None

    @property
    def lacks_record(self) -> bool:
        """Return whether the subcommand needs the run's settings, and none are saved here."""
        return self.verb in {*READS_FILE, "wait", "down", "fetch"} and not self.run.saved_at

    @property
    def needs_secrets(self) -> bool:
        """Return whether the run's secrets must be handed over first."""
        return self.verb in {*READS_FILE, "cancel", "wait", "down"}

    def ends_with_download(self, code: int) -> bool:
        """Return whether to fetch outputs and records after the subcommand exits with `code`."""
        if self.verb in {"wait", "down"}:
            return code != INTERRUPTED
        if self.verb in {"cancel", "start"}:  # They add to the records of a run that has ended.
            has_ended = bool(self.run.saved_at) and not self.run.is_open
            return has_ended and code == exit_codes.DONE
        return False

    def request(self, words: list[str]) -> requests.Verb:
        """Return the request that makes the controller run the command line `words`."""
        overrides: dict[str, Any] = {"run": self.name}
        if self.given_files:
            return requests.Verb(words, overrides, {"names": [*map(full_name, self.given_files)]})
        return requests.Verb(words, overrides if self.adds_name else {})


def forwarded_command(runs: list[Controlled], options: Options) -> ForwardedCommand:
    """Work out how the subcommand in `options` names its run, which is one of `runs`."""
    verb = str(options.verb)
    words = getattr(options, "names", [])
    if options.run:
        return ForwardedCommand(verb, runs, options.run, words)
    if words and verb != "cp" and runs[0].is_called(words[0]):
        return ForwardedCommand(verb, runs, words[0], words[1:])
    if _needs_name(runs):
        return ForwardedCommand(verb, runs, runs[0].name, words, adds_name=True)
    return ForwardedCommand(verb, runs, None, words)


def _needs_name(runs: list[Controlled]) -> bool:
    """Return whether to tell the controller the run's name, although the user has given none."""
    run = runs[0]
    has_one_name = len(runs) == 1 and len(run.names) == 1 and bool(run.name)
    # Inside the run's project, the controller selects the run by itself, and its hints then need no
    # `-r`.
    _, project = whereabouts()
    return has_one_name and run.file != str(project)
