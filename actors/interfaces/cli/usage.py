"""Lays out the help, reports wrong command lines, and suggests what was probably meant."""

import argparse
import re
from collections.abc import Mapping, Sequence
from typing import Any, NoReturn

from msgspec import Struct
lazy import shtab

from cluster_reconciler.actors.interfaces.cli.exit_codes import INVALID
from cluster_reconciler.actors.system.text import printable
from cluster_reconciler.executors.support.text import closest_match
lazy from cluster_reconciler.executors.providers import extras

PROGRAM = "cluster-reconciler"
SHELLS = ("bash", "zsh", "fish", "tcsh", "powershell")

VERBS_BY_TASK = {
    "start and end a run": ("init", "up", "run", "wait", "fetch", "down"),
    "watch it": ("ps", "status", "logs", "events", "dashboard"),
    "change it": ("apply", "scale", "restart", "stop", "cancel", "start", "hosts"),
    "look inside a node": ("exec", "cp", "port-forward"),
    "compare and trace results": ("results", "origin", "accept"),
    "check before you start": ("validate", "plan", "doctor", "offers", "schema"),
    "clean up": ("gc",),
    "debug": ("trace", "replay"),
}
"""Maps each section heading of `--help` to the subcommands listed under it."""
VERBS = {name for names in VERBS_BY_TASK.values() for name in names}

FIRST_STEPS = f"""\
first steps:
  {PROGRAM} run -n 2 -- python3 train.py   run a job on two nodes
  {PROGRAM} init -- python3 serve.py       write a cluster.toml,
  {PROGRAM} up -d                          start it in the background,
  {PROGRAM} status                         see what its nodes do,
  {PROGRAM} down                           and end it

`{PROGRAM} help SUBCOMMAND` shows the options and an example.
The manual is docs/README.md in the source from which you installed this tool."""

VERBS_ELSEWHERE = {
    **dict.fromkeys(("log", "tail"), "`logs` shows what the nodes print"),
    **dict.fromkeys(("get", "describe", "inspect"), "`status [NODE]` shows the nodes"),
    **dict.fromkeys(("ls", "list"), "`ps` lists the runs"),
    **dict.fromkeys(("rm", "delete", "destroy", "kill"), "`down` ends a run, `stop` a node"),
    **dict.fromkeys(("check", "diagnose"), "`doctor` checks the providers, `validate` the file"),
    **dict.fromkeys(("search", "prices", "show-gpus"), "`offers` lists machines with prices"),
    **dict.fromkeys(("ssh", "shell", "attach"), "`exec NODE` opens a shell in a node"),
    **dict.fromkeys(("scp", "copy", "rsync"), "`cp` copies files to or from a node"),
    **dict.fromkeys(("forward", "tunnel", "port"), "`port-forward NODE PORT` reaches a port"),
    **dict.fromkeys(("drain", "cordon", "uncordon"), "`hosts drain HOST` empties a host"),
    "prune": "`gc` finds machines that no run knows",
}
"""Maps the subcommand names of other tools to a hint about the equivalent here."""

# This bash script completes the names of runs, groups and nodes.  It reads them from the file
# `names` in each run's folder, so that pressing Tab does not start Python.
_BASH_NAMES = r"""
_cluster_reconciler_names() {
  _shtab_cluster_reconciler "$@"
  local word="${COMP_WORDS[COMP_CWORD]}" kinds state file kind name run files=() chosen=()
  case "${COMP_WORDS[1]}" in
    status|logs|events|results|restart|stop|start|exec|port-forward) kinds="run group node" ;;
    scale) kinds="run group" ;;
    cp) kinds="group node" ;;
    wait|fetch|down) kinds="run" ;;
  esac
  case "${COMP_WORDS[COMP_CWORD-1]}" in
    -r|--run) kinds="run" ;;
    --tail|--timeout|--parallel|--sort|=|:|*[\<\>]) return ;;
    -n) [[ ${COMP_WORDS[1]} == exec ]] || return ;;
  esac
  [[ ${COMP_WORDS[1]} == exec && " ${COMP_WORDS[*]:2:COMP_CWORD-2} " == *" -- "* ]] && return
  [[ $COMP_CWORD -gt 1 && -n ${kinds-} && $word != -* ]] || return 0
  [[ ${XDG_STATE_HOME-} == /* ]] && state="$XDG_STATE_HOME" || state=~/.local/state
  for file in "$state"/cluster-reconciler/runs/*/names; do
    [[ -r $file ]] && read -r kind run < "$file" || continue
    files+=("$file")
    [[ " ${COMP_WORDS[*]:2:COMP_CWORD-2} " == *" $run "* ]] && chosen+=("$file")
  done
  [[ ${#chosen[@]} -gt 0 ]] && files=("${chosen[@]}") kinds="${kinds#run}"
  COMPREPLY=()
  compopt +o default +o bashdefault 2>/dev/null
  for file in "${files[@]}"; do
    while read -r kind name; do
      [[ $kinds == *"$kind"* && $name == "$word"* ]] || continue
      printf -v name %q "$name"
      if [[ ${COMP_WORDS[1]} == scale && $kind == group ]]; then
        name+="="
        compopt -o nospace 2>/dev/null
      fi
      COMPREPLY+=("$name")
    done < "$file"
  done
  if [[ ${COMP_WORDS[1]} == cp && $kinds != run ]]; then
    if [[ -z $word || ${#COMPREPLY[@]} -eq 0 ]] || compgen -f -- "$word" >/dev/null; then
      COMPREPLY=()
      compopt -o default 2>/dev/null
    else
      COMPREPLY=("${COMPREPLY[@]/%/:}")
      compopt -o nospace 2>/dev/null
    fi
  fi
}
complete -o bashdefault -o default -F _cluster_reconciler_names cluster-reconciler"""


class UsageFault(Struct, frozen=True, tag_field="type", tag="usage"):
    """The report that `--json` prints for a usage error.  Its fields are a stable interface for
    scripts.
    """

    error: str
    help: str
    """The command that prints the help."""
    verb: str | None = None
    nearest: str | None = None
    """The subcommand, option or choice that was probably meant."""
    exit_code: int = INVALID

    def __str__(self) -> str:
        return f"{self.error}; `{self.help}` shows the usage"


class WrongUsage(Exception):
    """Raised for an invalid command line, with a `UsageFault` as its argument.  Nothing
    was done.
    """


class Parser(argparse.ArgumentParser):
    """The parser of the program or of a subcommand.

    Raises WrongUsage where argparse would exit.
    """

    verbs: Mapping[str, Parser]
    """The parser of each subcommand, by name.  Only the top-level parser has it."""
    takes_command = False
    """Whether everything after the first `--` goes into `command`, including any further `--`."""

    def __init__(self, **options: Any) -> None:  # noqa: ANN401
        # `error` gives its own hint, also for options, so turn off that of argparse.
        super().__init__(**options, suggest_on_error=False)

    def group_subcommands_in_help(self) -> None:
        """Group the subcommands under headings in `--help`, instead of argparse's single
        flat list.
        """
        sections = [
            f"{task}:" + "".join(f"\n    {name:14}{self.verbs[name].description}" for name in names)
            for task, names in VERBS_BY_TASK.items()
        ]
        self.description = "\n\n".join([self.description or "", *sections])
        self.epilog, self.formatter_class = FIRST_STEPS, argparse.RawDescriptionHelpFormatter
        self._action_groups.remove(self._positionals)

    def parse_known_args(  # type: ignore[override]  # rejects unknown arguments
        self, args: Sequence[str] | None = None, namespace: argparse.Namespace | None = None
    ) -> tuple[argparse.Namespace, list[str]]:
        """Parse the arguments, but unlike argparse, reject unknown ones.

        Rejecting them in the subcommand's own parser lets the error suggest that subcommand's
        options.
        """
        command: Sequence[str] = ()
        if self.takes_command and args and "--" in args:
            args, command = args[: args.index("--")], args[args.index("--") + 1 :]
        options, unknown = super().parse_known_args(args, namespace)
        if self.takes_command:
            options.command = list(command)
        # Collect names that follow an option, as in `logs a -f b`, which argparse leaves unparsed.
        if hasattr(options, "names"):
            options.names = [*options.names, *(word for word in unknown if word[:1] != "-")]
            unknown = [word for word in unknown if word[:1] == "-"]
        if unknown:
            advice = "; put `--` before the command" if self.takes_command and not command else ""
            self.error(f"unrecognized arguments: {' '.join(unknown)}{advice}")
        return options, unknown

    def error(self, message: str) -> NoReturn:
        """Raise WrongUsage with this message, adding a "did you mean" hint for a mistyped word."""
        wrong = re.search(r"(?:invalid choice: '|arguments: )([^\s'=]+)", message)
        choices = (choice for action in self._actions for choice in action.choices or ())
        near = closest_match(wrong[1], [*self._option_string_actions, *choices]) if wrong else None
        error = f"{printable(message)}{f' (did you mean {near}?)' if near else ''}"
        verb = self.prog.removeprefix(PROGRAM).strip() or None
        if wrong and verb is None and (hint := VERBS_ELSEWHERE.get(wrong[1])):
            error, near = f"there is no subcommand {wrong[1]}: {hint}", None
        elif wrong and wrong[1] == "--allow":
            error, near = 'only `run` has --allow; in a shape file, write allow = ["NAME"]', None
        raise WrongUsage(UsageFault(error, f"{self.prog} --help", verb, near))

    def completion_script(self, shell: str) -> str:
        """Return the tab-completion script for `shell`, which must be in `SHELLS`.

        The subcommands and options are written into the script, because starting this program on
        every Tab press would be too slow.
        """
        try:
            complete = shtab.complete  # The first use imports the package.
        except ModuleNotFoundError:
            self.error(f"--completion needs the package shtab: `{extras.install_command('shtab')}`")
        # Skip shtab's file completion for bash, which completes and quotes file names itself.
        if shell == "bash":
            name = PROGRAM.replace("-", "_")
            script = complete(self, shell, root_prefix=name).rstrip("\n")
            return script + _BASH_NAMES
        for verb in self.verbs.values():
            for action in verb._actions:
                if action.nargs != 0 and not action.choices:
                    # Tell shtab to complete this argument with file names.
                    action.complete = shtab.FILE  # type: ignore[attr-defined]
        return complete(self, shell).rstrip("\n")
