"""Gives a node's commands the variables that they would have with `docker run`."""

import re
from collections.abc import Mapping
from shlex import join, quote

from cluster_reconciler.executors.node.protocol import Spec
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.common.strict_shell import strict_arguments
from cluster_reconciler.executors.providers.docker.engine.api import Json
from cluster_reconciler.executors.providers.docker.scripts import home

_VARIABLE_DROPPING_SHELL = re.compile(r"(\S*/)?(sh|dash|ash)( -[eu]+)*")
"""A pattern for plain sh, dash and ash without a login profile.  These shells may not pass on
environment variables with names such as `a.b`.
"""
_WORD = r"""(?>(?:[\w./~:,@%+=-]|\$\w|\$\{\w+\}|'[^']*'|"(?>(?:[^"\\`$]|\$\w|\$\{\w+\})*)")+)"""
_FIRST_PROGRAM = re.compile(
    rf"[ \t\n]*+(?:cd +(?P<folder>{_WORD}) *(?:&&|;|\n)[ \t\n]*+)?"
    rf"(?>(?:(?a:[A-Za-z_]\w*)=(?:{_WORD})? +)*(?:exec +)?)"
    r"(?P<name>[\w./][\w./+-]*+|'[\w./][^'=]*')(?![^ \t\n;&|])(?![\s\\]*\()"
)
"""Finds the first program in a simple command line, such as `python` in `cd src && python x.py`.
`run` inserts `env` there to restore variables that the shell drops.

It does not match if the name could be a function defined earlier in the line, or if `env` would
take the name for an assignment.
"""
_GAP = " \t" * 8
"""Marks the place of `env` in a command.  It is white space, so the command parses as before."""
_PROBE = """exec 2>/dev/null; cd {folder} >&2
case $(type {name}) in *" shell "*) exit;; esac
cr_x='#!'; read -r cr_x <"$(command -v {name})"
case $cr_x in '#!'*|?ELF*) "$cr_env";; esac"""
"""Shell code that prints the environment that a program would get, to test whether the shell drops
variables with names such as `a.b`.

It prints nothing for commands that only a shell can run: builtins, keywords and scripts without
`#!`.
"""
_PREFIX_IF_NEEDED = """cr_prefix() {
  [ "$cr_env" ] && case $("$cr_env" cr.kept=1 "$1" -c "$2") in
    ""|*cr.kept=1*) ;;
    *) printf %s "$3";;
  esac
}"""


def non_shell_image_variables(container: Json) -> dict[str, str]:
    """Return the container's environment variables whose names are not valid in a shell, such as
    `a.b`.  The entrypoint shell may have dropped them.
    """
    entries = (entry.partition("=") for entry in container["Config"].get("Env") or ())
    return _non_shell_variables({name: value for name, _, value in entries if name})


def proxy_passwords(proxies: Mapping[str, str]) -> list[str]:
    """Return the passwords that the proxy URLs contain."""
    return [
        password for url in proxies.values() for password in re.findall(r"[^:/]*:([^/]+)@", url)
    ]


def export_variables_script(spec: Spec) -> str:
    """Return shell code that sets the node's environment variables.  Raises ProviderError.

    It must precede the code from `run_command_script`.
    """
    env, odd = spec["env"], _non_shell_variables(spec["env"])
    for name in odd:
        if not name or "=" in name:
            raise ProviderError(
                f"{name!r} is not a valid name for an environment variable", advice="change env"
            )
    lines = [f"set -- {join(spec.get('shell') or ['/bin/sh'])}"]
    if "HOME" not in env:
        lines += [home.ENTER]
    plain = {name: value for name, value in env.items() if name not in odd}
    if odd:
        variables = join(f"{name}={value}" for name, value in odd.items())
        lines += [f'cr_env=$(command -v env) && set -- "$cr_env" -- {variables} "$@"']
        lines += ["export cr_env", _PREFIX_IF_NEEDED]
        plain |= {f"cr_{number}": value for number, value in enumerate(odd.values())}
    return "\n".join([*lines, f"export {join(f'{name}={plain[name]}' for name in plain)}"])


def run_command_script(spec: Spec, line: str, *, is_strict: bool = False) -> str:
    """Return shell code that runs the command `line` in the node's shell.  It must follow the code
    from `export_variables_script`.

    The shells dash and ash drop environment variables with names such as `a.b`.  As a workaround,
    `python x.py` is rewritten to `env a.b=... python x.py`.  If the line runs several programs,
    only the first gets such variables.  The others lose them, as they would under `docker run sh
    -c`.
    """
    odd = _non_shell_variables(spec["env"])
    shell = spec.get("shell") or ["/bin/sh"]
    may_drop_variables = odd and _VARIABLE_DROPPING_SHELL.fullmatch(" ".join(shell))
    match = _FIRST_PROGRAM.match(line) if may_drop_variables else None
    if match:
        line = line[: match.start("name")] + _GAP + line[match.start("name") :]
    arguments = strict_arguments(line, tuple(spec.get("shell", ()))) if is_strict else (line,)
    script = f'"$@" -c {join(arguments)}'
    if match is None:
        return script
    probe = _PROBE.format(folder=match["folder"] or ".", name=match["name"])
    variables = " ".join(f'{quote(key)}="$cr_{number}"' for number, key in enumerate(odd))
    prefix = join(["cr_prefix", shell[0], probe, f'"$cr_env" -- {variables} '])
    return script.replace(_GAP, f"'\"$({prefix})\"'", 1)


def _non_shell_variables(env: Mapping[str, str]) -> dict[str, str]:
    """Return the variables whose names are not valid in a shell, such as `a.b`."""
    return {name: env[name] for name in env if not re.fullmatch(r"[A-Za-z_]\w*", name, re.ASCII)}
