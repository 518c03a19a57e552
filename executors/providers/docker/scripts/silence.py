"""The shell code that enforces `silence_limit` in a container, by the rule of `keeper/silence.py`.

Nothing in a container can see what the engine has logged.  So the command prints into the named
pipes `out1` and `out2`, whose times change with each write, and `cat` passes its output on.  All of
this is part of the job, so it also works under the first process of an earlier release.
"""

import math
from shlex import quote

from cluster_reconciler.executors.node.globs import path_parts
from cluster_reconciler.executors.node.keeper.silence import SCANS
from cluster_reconciler.executors.node.protocol import SilenceLimit
from cluster_reconciler.executors.providers.docker.scripts.first_process import FOLDER

_LIST = "ls -nRH --full-time --"
_MISSING_TOOLS_ERROR = (
    "silence_limit needs cat, ls, mkfifo and xargs in the image; add coreutils and findutils"
)

PREPARE = f"""cr_path=$PATH
for cr_x in 1 2; do
  {{ [ -p {FOLDER}/out$cr_x ] || mkfifo {FOLDER}/out$cr_x; }} &&
    echo {FOLDER}/out$cr_x | cat | xargs {_LIST} >/dev/null || \
{{ echo '{_MISSING_TOOLS_ERROR}' >&2; exit 127; }}
done"""
"""Shell code that creates the output pipes, and checks that the image has the required programs.
It must run before the node's environment variables are set.
"""


def watchdog_script(limit: SilenceLimit, sources: list[str], match: str, stop: str) -> str:
    """Return shell code for a watchdog, which runs the code `stop` if the node's command neither
    prints nor changes a watched file for the time in `limit`.

    `sources` has the quoted paths of the node's log files.  `match` is shell code that defines the
    glob function `cr_match`.
    """
    seconds = math.ceil(limit["seconds"])
    folders = ("".join(f"{part}/" for part in path_parts(glob)) for glob in limit["files"])
    matches = "".join(f"cr_match ./ {quote(glob)}\n" for glob in folders)
    # The watchdog measures time by counting one-second sleeps.  Unlike a clock, that leaves out any
    # time during which the machine was suspended.
    return f"""( (PATH=$cr_path
{match}
cr_matched() {{ printf '%s\\000' "${{1%/}}"; }}
cr_signs() {{
  printf '%s\\000' {FOLDER}/out1 {FOLDER}/out2 {" ".join(sources)}
  {matches}}}
cr_before= cr_quiet=0
while :; do
  cr_state=$(cr_signs | xargs -0 {_LIST})
  [ "$cr_state" = "$cr_before" ] || cr_quiet=0
  [ $cr_quiet -lt {seconds} ] || break
  cr_before=$cr_state cr_next=$((cr_quiet + {math.ceil(seconds / SCANS)}))
  while [ $cr_quiet -lt $cr_next ]; do sleep 1 && cr_quiet=$((cr_quiet + 1)); done
done
{stop}) >/dev/null 2>&1 3>&- & )"""


def relay_output_script(command: str) -> str:
    """Return shell code that runs `command` with its output sent through named pipes, whose mtimes
    show when it last printed.  The code exits with the command's exit code.

    The `cat` processes that read the pipes ignore SIGTERM, so that the command can print while it
    stops.  The code waits for them, so that the last lines are logged before the exit.  That wait
    is limited, because a leftover child process can keep the pipes open.
    """
    return f"""(trap '' TERM; PATH=$cr_path; exec cat <{FOLDER}/out1) &
cr_relay1=$!
(trap '' TERM; PATH=$cr_path; exec cat <{FOLDER}/out2 >&2) &
cr_relay2=$!
exec 2>/dev/null
(exec >{FOLDER}/out1 2>{FOLDER}/out2
{command})
cr_status=$? PATH=$cr_path
cr_clock; cr_until=$((cr_now + 100))
while kill -0 $cr_relay1 || kill -0 $cr_relay2; do
  cr_clock; [ $cr_now -le $cr_until ] || break
  sleep $cr_short
done
exit $cr_status"""
