"""The shell code that enforces `silence_limit` in a container, by the rule of `keeper/silence.py`.

Nothing in a container can see what the engine has logged.  So the command prints into the named
pipes `out1` and `out2`, whose times change with each write, and `cat` passes its output on.  All of
this is part of the job, so it also works under the first process of an earlier release.
"""

import math
from shlex import quote

from cluster_reconciler.executors.node.globs import parts_of
from cluster_reconciler.executors.node.keeper.silence import SCANS
from cluster_reconciler.executors.node.protocol import SilenceLimit
from cluster_reconciler.executors.providers.docker.scripts.first_process import FOLDER

_LIST = "ls -nRH --full-time --"
_LACKS = "silence_limit needs cat, ls, mkfifo and xargs in the image; add coreutils and findutils"

PREPARE = f"""cr_path=$PATH
for cr_x in 1 2; do
  {{ [ -p {FOLDER}/out$cr_x ] || mkfifo {FOLDER}/out$cr_x; }} &&
    echo {FOLDER}/out$cr_x | cat | xargs {_LIST} >/dev/null || {{ echo '{_LACKS}' >&2; exit 127; }}
done"""
"""Shell code that makes the pipes, and tries the programs.  It must precede the node's `env`."""


def watch(limit: SilenceLimit, sources: list[str], match: str, stop: str) -> str:
    """Return shell code that starts a process which runs `stop` after too long a silence.

    `sources` are the shell's words for the followed log files, and `match` defines `cr_match`.
    """
    seconds = math.ceil(limit["seconds"])
    folders = ("".join(f"{part}/" for part in parts_of(glob)) for glob in limit["files"])
    matches = "".join(f"cr_match ./ {quote(glob)}\n" for glob in folders)
    # Silence is counted in sleeps and not by a clock, so a suspended machine's time does not count.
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


def relayed(command: str) -> str:
    """Return shell code that runs the code `command` with its output in the pipes, and exits as it.

    The relays ignore TERM, so that a command can print while it stops.  The exit waits a moment for
    them, or the last lines could come after the end.  A process that is left keeps them open.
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
