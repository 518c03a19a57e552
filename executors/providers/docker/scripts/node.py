"""The shell code that runs in a container.  It needs a POSIX shell and `sleep`.

The first process starts the node's command and ends the container.  The provider talks to a second
shell, which lives as long as its connection.  They share these files, which are in memory only:

- `beat`: a text that changes with each heartbeat of the provider, the limit of silence in seconds,
  and the stop time in hundredths of a second.
- `job`: the commands with their environment.  It is emptied when it has been read.
- `stage`: idle, given, verify-N, port, running.
- `boot`: the digest of what the job was made from.
- `pid`, `code`: the job's process, and its exit code.
- `main`: if the command has a stop signal, its process, and the signal's number and name.
- `before_stop`: that command with its environment, once the node's command has started.
- `before_pid`, `before_code`: its process, and its exit code.
- `kills`: how many processes had been killed for memory before the job.
- `ready`, `stopping`: flags that are set if the file is not empty, because a shell alone cannot
  remove a file.

A container with lives has another first process: see `lives.py`.

Variables begin with `cr_`, because they must not change those of the image.
"""

import re
from collections.abc import Sequence
from shlex import quote

from cluster_reconciler.executors.node.machine import LINUX_SIGRTMIN, signal_name
from cluster_reconciler.executors.node.protocol import Spec
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.docker.scripts import environment, silence
from cluster_reconciler.executors.providers.docker.scripts.first_process import (
    COMMON,
    FOLDER,
    KILL_TREE,
    MARK,
    MEMORY,
)

KEPT = "/.cluster-reconciler-kept"
"""The folder on the container's disk for state files that must survive a stop.  It has no secrets.
"""

_RTMAX = 64

# The kernel lists listening sockets (state 0A) first, so the scan stops at any other state.
_LISTENS = """
cr_listens() {
  for cr_file in /proc/net/tcp /proc/net/tcp6; do
    [ -r $cr_file ] && while read -r cr_x cr_local cr_x cr_state cr_x; do
      case $cr_state/$cr_local in 0A/*:$1) return 0;; 0A/*|st/*) ;; *) break;; esac
    done <$cr_file
  done
  return 1
}
"""

# This script is the container's entrypoint.  It stops the node if no heartbeat arrives from the
# reconciler for `cr_limit` seconds.  It counts one-second sleeps instead of reading a clock, so
# that suspending a laptop does not stop its nodes.
FIRST_PROCESS = f"""
trap 'cr_end=stopped' TERM INT
trap : USR1
{COMMON}
cr_grace=0
[ "$cr_short" ] || cr_end=no-sleep
while [ -z "$cr_end" ]; do
  if cr_read beat cr_beat cr_x cr_y && [ "$cr_beat" != "$cr_last" ]; then
    cr_last=$cr_beat cr_limit=$cr_x cr_grace=$cr_y cr_silent=0
  fi
  if [ -z "$cr_job" ] && [ -s $cr_dir/stage ]; then cr_start; fi
  if [ -s $cr_dir/code ] || [ ! -e /proc/${{cr_job:-1}} ]; then
    cr_read stage cr_end || cr_end=running
    cr_read code cr_code || cr_code=137
    cr_exited=1
  elif [ $cr_silent -gt $cr_limit ]; then
    cr_end=alone
  else
    sleep 1 &
    cr_nap=$!
    if wait $cr_nap; then cr_silent=$((cr_silent + 1)); else cr_end_nap; fi
  fi
done
(echo >$cr_dir/stopping)
: ${{cr_code:=143}}
cr_say_ended
cr_stop_first; cr_stop_rest
[ -z "$cr_job" ] || cr_outlast || cr_say killed
exit $cr_code
"""

SECOND_SHELL = f"""
exec 2>/dev/null
[ -s {FOLDER}/stopping ] && exit
{_LISTENS}{MEMORY}{KILL_TREE}
"""

STAGE = f"""read cr_answer <{FOLDER}/stage || cr_answer=idle
[ -s {FOLDER}/ready ] && cr_answer=ready
[ -s {FOLDER}/code ] && cr_answer=ended"""
USER = """while read cr_x cr_y cr_z; do
  case $cr_x in [UG]id:) cr_answer="$cr_answer $cr_y";; esac
done </proc/self/status
[ -w . ] || cr_answer="$cr_answer foreign\""""
"""Shell code that reports the uid and gid of the container's user.  It adds the word "foreign" if
that user cannot write to the working folder.
"""
REMOVE = """command -v rm >/dev/null || printf no-rm
cr_remove() {
  cr_x=${1%/}
  while cr_x=${cr_x%/*}; [ "$cr_x" != . ]; do [ ! -h "$cr_x" ] || return; done
  case $1 in */) rmdir "${1%/}";; *) rm -f "$1";; esac
}"""
"""Shell code that defines `cr_remove`, which deletes "./FILE" or an empty "./FOLDER/"."""
LACKED_MEMORY = "cr_lacked_memory && cr_answer=yes"
NOTE_READY = f"echo >{FOLDER}/ready"
SUBMIT_JOB = f"echo given >{FOLDER}/stage; kill -USR1 1"
END_CHECK = "cr_kill_tree $!; wait"


def wrap_script_with_reply(code: str) -> str:
    """Turn the shell script `code` into a request that always gets a reply.  The reply is whatever
    the script assigns to the variable `cr_answer`.

    The request is wrapped in braces, so that the shell runs none of it if it arrives truncated.
    """
    return f'{{ cr_answer=\n{code}\necho "{MARK}answer $cr_answer"; }}\n'


def heartbeat_script(text: str, limit: int, stop_time: float) -> str:
    """Return shell code that updates a container's heartbeat file, to show that the reconciler is
    still connected.

    `text` must differ from that of the last heartbeat.  After `limit` seconds without a change, the
    container stops its command, with a grace period of `stop_time` seconds.  The file is
    overwritten in place, so a reader never finds it empty.
    """
    return f"echo {text} {limit} {round(stop_time * 100)} 1<>{FOLDER}/beat"


def check_port_script(port: int) -> str:
    """Return shell code that sets its reply, `cr_answer`, to "yes" if a program in the container
    listens on the port.
    """
    return f"cr_listens {port:04X} && cr_answer=yes"


def ready_check_script(command: str, spec: Spec) -> str:
    """Return shell code that runs a ready check in the background, and prints its output and exit
    code.
    """
    exports = environment.export_variables_script(spec)
    run = f"({exports}\nexec {environment.run_command_script(spec, command)}) </dev/null 2>&1"
    return f'wait; {{ {run}; echo "{MARK}checked $?"; }} &'


def start_command_script(spec: Spec, digest: str) -> str:
    """Return shell code that starts the node's command in its container, at most once.

    `digest` is a hash of the command's configuration.  If the container has already started a
    command with a different hash, the code answers "other".  Raises ProviderError.
    """
    write = f"echo {digest} >{FOLDER}/boot; {write_startup_script(spec)}"
    return f"""[ -s {FOLDER}/stage ] || (umask 77; {write}; {SUBMIT_JOB})
read cr_x <{FOLDER}/boot && [ "$cr_x" != {digest} ] && cr_answer=other"""


def write_startup_script(spec: Spec, first: Sequence[str] = (), last: Sequence[str] = ()) -> str:
    """Return shell code that writes the node's startup script.  That script runs the user's
    `verify` commands, and then the main command.

    The lines in `first` run before the environment is set, and those in `last` just before the main
    command.  Raises ProviderError.
    """
    opening = [
        "trap - INT QUIT",
        "exec 2>&3",
        "cr_apart=",
        *first,
        environment.export_variables_script(spec),
    ]
    lines = [f": >{FOLDER}/job", *opening]
    if shell := spec.get("shell"):
        lines += [_record_stage_script("shell"), f"command -v {quote(shell[0])} >/dev/null || exit"]
    for number, line in enumerate(spec["verify"]):
        lines += [_record_stage_script(f"verify-{number}"), "cr_say verifying"]
        lines += [f"{environment.run_command_script(spec, line)} 3>&- || exit"]
    if spec["ready"] and (port := spec["ready"]["port"]):
        lines += [_LISTENS, _record_stage_script("port"), f"cr_listens {port:04X} && exit 1"]
    if "before_stop" in spec:
        lines += _save_before_stop_script(spec, opening)
    lines += ["cr_say running", *last, _record_stage_script("running"), "exec 3>&-"]
    for descriptor, stream in enumerate(("stdout", "stderr"), 1):
        for path in spec["sources"][stream]:
            # After a restart, skip the log file's existing content, which was already shown.
            size = f"$({{ wc -c <{quote_path(path)}; }} 2>/dev/null)"
            lines += [f'cr_x=0; [ -z "$cr_later" ] || cr_x={size}']
            follow = f"tail -c +$((${{cr_x:-0}} + 1)) -F -- {quote_path(path)}"
            lines += [f"({follow} >&{descriptor} 2>/dev/null &)"]
    command = spec["command"]
    launch = []
    if "stop_signal" in spec:
        number, name = parse_linux_signal(spec["stop_signal"])
        if name == "QUIT" and "shell" not in spec:
            # Append `exit` so that the user's command is not the script's last.  Busybox's shell
            # runs its last command with SIGQUIT ignored, so the stop signal would have no effect.
            command += "\nexit"
        main = f"$cr_x {number} {quote(name)}"
        launch += [f"read cr_x cr_y </proc/self/stat; echo {main} >{FOLDER}/main"]
    run = environment.run_command_script(spec, command, is_strict="arguments" in spec)
    launch += [f"exec $cr_apart {run}"]
    lines += [silence.relay_output_script("\n".join(launch))] if "silence_limit" in spec else launch
    job = "\n".join(["{", *lines, "}"])
    if "\0" in job:
        raise ProviderError(
            "a command or variable of the node has a NUL character", advice="remove it"
        )
    return f"printf '%s\\n' {quote(job)} >{FOLDER}/job"


def _record_stage_script(stage: str) -> str:
    """Return shell code that writes the node's startup stage, such as "running", to a file.

    The file is overwritten in place, because a reader that finds it empty takes the job for gone.
    """
    return f"echo {stage} 1<>{FOLDER}/stage"


def _save_before_stop_script(spec: Spec, opening: Sequence[str]) -> list[str]:
    """Return shell lines that save the `before_stop` hook as a script, for the container to run
    when the node stops.

    The script begins with the lines in `opening`.
    """
    line, seconds = spec["before_stop"]["command"], spec["before_stop"]["seconds"]
    run = f"exec $cr_apart {environment.run_command_script(spec, line)} 3>&-"
    script = "\n".join([f"# {round(seconds * 100)}", *opening, run])
    return [f"(umask 77; printf '%s\\n' {quote(script)} >{FOLDER}/before_stop)"]


def parse_linux_signal(text: str) -> tuple[int, str]:
    """Return the Linux number and name of a signal such as "QUIT", "3" or "RTMIN+3".

    Raises ProviderError.
    """
    # Avoid Python's signal numbers, which differ from the container's if this computer runs macOS.
    names = {n: signal_name(n).partition("SIG")[2] for n in range(1, LINUX_SIGRTMIN)}
    if match := re.fullmatch(r"(?:(RTMIN)\+?|(RTMAX)-?)?(\d{0,2})", text):
        offset = int(match[3] or 0)
        if match[1]:
            number = LINUX_SIGRTMIN + offset
        elif match[2]:
            number = _RTMAX - offset
        else:
            number = offset
    else:
        number = next((number for number, name in names.items() if name == text), 0)
    if not 0 < number <= _RTMAX:
        raise ProviderError(
            f"the image's STOPSIGNAL is not a known signal: {text!r}", advice="set stop_signal"
        )
    return number, names.get(number) or text


def quote_path(path: str) -> str:
    """Quote a path for the shell, so that a leading `~/` still expands to the home folder."""
    return f'"${{HOME:-/}}"{quote(path[1:])}' if path.startswith("~/") else quote(path)
