"""The shell code of an exec session in a container.

A session uses two exec instances of the engine.  The first, the reaper, is a `ContainerShell` that
writes the command to an in-memory file, so that no secret is on a command line.  The second runs
that command, and records its pid beside the file.  When the session ends for any reason, including
a broken connection, the reaper sends the command a hang-up.  It then watches the remaining
processes, so that they do not use up the node's stop time.
"""

from shlex import quote
from typing import cast

from cluster_reconciler.executors.inside import Run
from cluster_reconciler.executors.node.exec.records import EXEC_VARIABLE
from cluster_reconciler.executors.node.protocol import Spec
from cluster_reconciler.executors.providers.common.exec import ExecSettings
from cluster_reconciler.executors.providers.docker.scripts import environment, home
from cluster_reconciler.executors.providers.docker.scripts.first_process import FOLDER, MARK

NO_PROGRAM = 127
REAPER_EXIT_WORD = "leaves"
"""The word that a helper shell in the container prints when it exits and cleans up an `exec`
session.

Docker's own report of that exit can come late: it waits for the user's command to end, which a slow
client can delay.
"""
HAS_TAR = "command -v tar >/dev/null && cr_answer=yes"
HOME = f"{home.ENTER}\ncr_answer=$HOME"
HANG_UP = "cr_hang_up"
UNSTAGE = 'rm -rf "$cr_stage"'
HAS_ENDED = "cr_started && ! kill -0 $cr_pid && cr_answer=yes"
OUTLIVE_CLIENT = "cr_hang=HUP"
"""Shell code that lets an `exec` command outlive its client.  When the client disconnects, the
command then gets SIGHUP instead of SIGKILL.
"""
_KERNEL_FOLDER_ERROR = " is a folder of the kernel; name each file in it"

_REAPER = """
cr_started() { read cr_pid <$cr_job.pid; }
cr_nap() { sleep 0.05 || sleep 1; }
cr_signal() {
  cr_found=
  for cr_file in /proc/[0-9]*/stat; do
    read -r cr_x <$cr_file && set -- $1 ${cr_x##*) } && [ $2 != Z ] && [ $5 = $cr_pid ] &&
      cr_found="$cr_found ${cr_x%% *}"
  done
  for cr_file in $(grep -l $cr_mark /proc/[0-9]*/environ); do
    cr_file=${cr_file#/proc/}; cr_found="$cr_found ${cr_file%/*}"
  done
  [ "$cr_found" ] && { kill -$1 $cr_found || :; }
}
cr_hang_up() {
  true >$cr_job
  if cr_started && { [ $cr_hang = KILL ] || kill -0 $cr_pid; }; then
    kill -$cr_hang -$cr_pid; kill -CONT -$cr_pid
  fi
  rm -f $cr_job $cr_job.pid $cr_job.copy
}
cr_end_with_node() {
  until [ -s $cr_stopping ]; do cr_signal 0 || return; sleep 1; done
  cr_signal HUP || return
  cr_signal CONT
  read cr_until cr_x </proc/uptime; cr_until=$((${cr_until%.*} + 1))${cr_until#*.}
  while cr_signal 0 && read cr_now cr_x </proc/uptime; do
    [ ${cr_now%.*}${cr_now#*.} -lt $cr_until ] || { cr_signal KILL; cr_signal KILL; break; }
    cr_nap
  done
}
cr_leave() {
  trap '' TERM HUP PIPE
  echo "$cr_leaves"
  cr_hang_up
  [ -z "$cr_stage" ] || rm -rf "$cr_stage" || rm -rf "$cr_stage"
  [ -z "$cr_pid" ] || cr_end_with_node
}
cr_stage= cr_pid= cr_hang=KILL
trap cr_leave EXIT
trap exit TERM HUP PIPE
"""

_RELAY = """
import os, socket, sys, threading
try: server = socket.create_connection(("127.0.0.1", int(sys.argv[1])))
except OSError: server = socket.create_connection(("::1", int(sys.argv[1])))
server.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
def send():
    for data in iter(lambda: os.read(0, 65536), b""): server.sendall(data)
    server.shutdown(socket.SHUT_WR)
threading.Thread(target=send, daemon=True).start()
for data in iter(lambda: server.recv(65536), b""): sys.stdout.buffer.write(data); sys.stdout.flush()
"""
_RELAY_IN_BASH = """exec 3<>/dev/tcp/127.0.0.1/$0 || exec 3<>/dev/tcp/::1/$0 || exit 1
cat <&0 >&3 2>&- & exec cat <&3"""

_MERGE = """
cr_fail() {
  printf %s "$2 already exists and is not a $1; remove it, or copy elsewhere"; return 1
}
cr_merge() {
  if [ -d "$1" ] && [ ! -h "$1" ]; then
    if [ -d "$2" ] && [ ! -h "$2" ]; then
      for cr_file in "$1"/* "$1"/.[!.]* "$1"/..?*; do
        [ ! -e "$cr_file" ] && [ ! -h "$cr_file" ] || cr_merge "$cr_file" "$2/${cr_file##*/}" ||
          return
      done
      return
    fi
    [ ! -e "$2" ] && [ ! -h "$2" ] || cr_fail folder "$2" || return
  elif [ -h "$2" ]; then
    [ ! -d "$2" ] || rm "$2"
  else
    [ ! -e "$2" ] || [ -f "$2" ] || cr_fail file "$2" || return
  fi
  mv -f "$1" "$2" 2>&1
}
"""


def session_script_path(key: str) -> str:
    """Return the path of the exec session's script file in the container."""
    return f"{FOLDER}/visit-{key}"


def install_cleanup_script(key: str) -> str:
    """Return shell code that installs a cleanup handler in the shell that runs it.  When that shell
    exits, the handler ends the processes and deletes the files of the `exec` session with the id
    `key`.
    """
    leaves = quote(f"{MARK}answer {REAPER_EXIT_WORD}")
    names = f"cr_mark={EXEC_VARIABLE}={key} cr_leaves={leaves} cr_stopping={FOLDER}/stopping"
    return f"cr_job={session_script_path(key)} {names}{_REAPER}"


def save_session_script(key: str, code: str) -> str:
    """Return shell code that saves `code` in the container, as the script for the `exec` session
    `key`.

    A script that starts late must not escape the session's cleanup.  So it first saves its pid for
    the cleanup to find, and then exits if the cleanup has already emptied the script's file.
    """
    file = session_script_path(key)
    begin = f"echo $$ >{file}.pid; [ -s {file} ] || exit; export {EXEC_VARIABLE}={key}"
    job = f"{{ {begin}; cr_job={file}\n{code}\n}}"
    return f"(umask 77; printf '%s\\n' {quote(job)} >$cr_job)"


def send_signal_script(name: str) -> str:
    """Return shell code that waits for an exec session's command to start, and then sends the
    signal `name` to its process group.
    """
    return f"until cr_started || [ ! -s $cr_job ]; do cr_nap; done; kill -{quote(name)} -$cr_pid"


def user_command_script(run: Run, setting: ExecSettings, host_name: str) -> str:
    """Return a script that runs the user's `exec` command with the node's environment variables.

    The script also sets HOSTNAME, because Podman does not.  Raises ProviderError.
    """
    env = {"HOSTNAME": host_name, **setting.env_for(run)}
    spec, arguments = cast("Spec", {"env": env, "shell": setting.shell}), setting.arguments(run)
    lines = [environment.export_variables_script(spec)]
    # Set the terminal's size with `stty`, so that it is right from the start.  The engine can
    # resize the terminal only once the command is running.
    if run.terminal:
        lines += [f"stty rows {run.terminal.rows} cols {run.terminal.columns} 2>/dev/null"]
    words = environment.run_command_script(spec, arguments[-1]) if arguments else '"$@"'
    return "\n".join([*lines, f"exec {words}"])


def connect_port_script(port: int) -> str:
    """Return a script that connects its standard streams to the port, with python3, bash or nc."""
    return f"""cr_has() {{ command -v $1 >/dev/null; }}
cr_has python3 && exec python3 -I -S -c {quote(_RELAY)} {port}
cr_has bash && exec bash -c {quote(_RELAY_IN_BASH)} {port}
cr_has nc || exit {NO_PROGRAM}
nc 127.0.0.1 {port} || nc ::1 {port}"""


def pack_tar_script(path: str, shown: str) -> str:
    """Return a script that writes `path` to standard output as a tar stream.  Error messages refer
    to the path as `shown`.

    The path is not passed as an argument to tar, which would interpret backslashes in it.  Files in
    /proc and /sys are copied first, because they report wrong sizes.
    """
    return f"""export LC_ALL=C; cr_path={quote(path)}
case $(readlink -f "$cr_path" 2>/dev/null)/ in /proc/*|/sys/*)
  [ -d "$cr_path" ] && {{ printf %s {quote(shown + _KERNEL_FOLDER_ERROR)} >&2; exit 2; }}
  [ -f "$cr_path" ] && {{ cat "$cr_path" >$cr_job.copy || exit 2; cr_path=$cr_job.copy; }};;
esac
[ -d "$cr_path" ] && {{ cd "$cr_path" && exec tar cf - .; exit 2; }}
[ -f "$cr_path" ] && exec tar chf - /proc/self/fd/3 3<"$cr_path"
cr_x=": No such file or directory"; [ ! -e "$cr_path" ] || cr_x=" is neither a file nor a folder"
printf %s {quote(shown)}"$cr_x" >&2; exit 2"""


def is_folder_script(path: str) -> str:
    """Return shell code that sets its reply, `cr_answer`, to "yes" if the path is a folder."""
    return f"[ -d {quote(path)} ] && cr_answer=yes"


def staging_folder_script(folder: str) -> str:
    """Return shell code that creates a temporary folder for the files that `cp` uploads.

    If that fails, the code sets its reply, `cr_answer`, to the error message.  The folder is
    deleted when the `cp` ends.
    """
    made = 'cr_x=$(mkdir "$cr_stage" 2>&1) || cr_answer=${cr_x##*: }'
    return f"cr_stage={quote(folder)}; {made}"


def unpack_tar_script(folder: str) -> str:
    """Return a script that extracts the tar stream on its standard input into `folder`."""
    return f"cd {quote(folder)} && exec tar xpf -"


def merge_files_script(staged: str, destination: str, *, follows_link: bool) -> str:
    """Return shell code that moves the files at `staged` to `destination`, merging them into
    existing folders.  The code prints any errors.

    With `follows_link`, a destination that is a symbolic link is resolved first.
    """
    follow = '[ -h "$cr_place" ] && cr_x=$(readlink -f "$cr_place") && cr_place=$cr_x'
    lines = [_MERGE, f"cr_place={quote(destination)}", *([follow] if follows_link else [])]
    return "\n".join([*lines, f'cr_merge {quote(staged)} "$cr_place"'])
