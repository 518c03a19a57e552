"""Makes the commands that a message suggests act on the run that the message is about.

The decider and the providers write advice such as `restart --failed`.  They cannot know that the
reader's directory selects another run, so the run is added when their text is printed for a person.
"""

import os
import re
import shlex
from functools import cached_property

from cluster_reconciler.actors.runs.control import PROJECT_FILE
from cluster_reconciler.actors.runs.control.api.jobs import relative_if_under_cwd
from cluster_reconciler.actors.runs.control.client.selection import current_run_files, run_option
from cluster_reconciler.actors.runs.control.run_dir.stored import RunFiles
from cluster_reconciler.executors.support.patterns import lazy_pattern
from cluster_reconciler.executors.support.text import printable
from cluster_reconciler.messages.uncoded import split_at_quoted_errors

_TAKES_RUN = lazy_pattern(
    r"`(status|logs|events|results(?! --all)|apply|restart|start|stop|cancel|fetch|down"
    r"|hosts (?:drain|gone|resume))((?: [^`=\n][^`\n]*)?)`"
)
"""Matches a subcommand and its arguments.  `exec`, `cp` and `wait` may be a node's own commands."""
_NAMES_RUN = lazy_pattern(r" (-r |--run[ =])")
_TAKES_FILE = lazy_pattern(r"`((?:up|plan)(?: (?:-d|--keep|--resume|--stale|--failed))+|doctor)`")


class CommandSuggestions:
    """Adds a run's name or shape file to the commands that messages suggest to the user."""

    def __init__(self, files: RunFiles) -> None:
        self._files = files

    def add_run_to_commands(self, text: str) -> str:
        """Add the run's name or shape file to the commands in `text`, where they need it.

        For example, `logs` may become `logs -r demo`.
        """
        if "`" not in text:
            return text
        parts = split_at_quoted_errors(text)
        parts[::2] = (
            _TAKES_RUN.sub(
                self._insert_run_option, _TAKES_FILE.sub(self._insert_file_argument, part)
            )
            for part in parts[::2]
        )
        return "".join(parts)

    @cached_property
    def _run_option(self) -> str:
        """The `-r NAME` option that selects this run, or "" if commands find the run without it."""
        return printable(shlex.join(run_option(current_run_files(self._files))))

    @cached_property
    def _file_argument(self) -> str | None:
        """The shape file as an argument: "" for the default file, and None if the run has none."""
        origin = current_run_files(self._files).origin()
        if origin.is_command or not os.path.exists(origin.file):
            return None
        file = relative_if_under_cwd(origin.file)
        if file == PROJECT_FILE:
            return ""
        return printable(shlex.join(["--", file] if file.startswith("-") else [file]))

    def _insert_run_option(self, command: re.Match[str]) -> str:
        """Return the matched command suggestion, with `-r NAME` added if it needs the run."""
        verb, arguments = command.groups()
        if _NAMES_RUN.search(arguments) or not self._run_option:
            return command[0]
        return f"`{verb} {self._run_option}{arguments}`"

    def _insert_file_argument(self, command: re.Match[str]) -> str:
        """Return the matched command suggestion, with the run's shape file added if needed."""
        if command[1] == "plan --stale" and self._file_argument is None:
            # `plan --stale` needs a shape file, and this run has none.  Suggest `results` instead,
            # which also says why each job is stale.
            return "`results`"
        return f"`{command[1]} {self._file_argument}`" if self._file_argument else command[0]
