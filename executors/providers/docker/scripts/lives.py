"""The shell code of a container that is kept between runs of its command (lives).  It extends
`node.py`.

Here the first process outlives the command: it records the end, ends every other process, and waits
for the next job.  The provider's shells are among those processes, so they notice each end.

More files in memory:

- `given`: the job's life, digest, stop time and time limit.  Times are hundredths of a second.
- `since`: when the command began.
- `stop`: the cause for which the provider ends the life, and its reason.
- `shm`, and `shm-NAME` for each entry of /dev/shm: what was there before the command first ran.

And in `KEPT`:

- `life`: the latest life; see `cr_record`.  Only the first process writes it.  It is overwritten in
  place with one write, so it is never empty and needs no room on a full disk.
- `fence`: no life up to this number may begin.
- `began`: its time of change tells where the latest life begins in the engine's log.
- `owed`: "yes" while there may be outputs that nobody has fetched.  A fetch adds its globs.  "job"
  for a job without `outputs`, and "sum" while such a job's summary is not yet fetched.
- `results`: the `Lifecycle.main_outputs` with which the command began.
- `before`: the working folder's files before the command first ran, up to `LISTED_MAX`.
  `COMPLETE` ends the list if that is all of them.
- `found`: the files that `results` matched then, each as `./PATH`.  `/GLOB` follows those of an
  entry that was listed completely.
- `states`: what `file_stats_script` printed before the first try since the last upload or setup.
- `recipe`: a hash of the latest command and its code.  When it changes, `found` is listed again.

The container is not restarted for a life, because that could change its address.  The files in
`KEPT` are on its disk, so they can be read after a stop, while secrets stay in memory.
"""

import math
from collections.abc import Iterable
from shlex import quote

from cluster_reconciler.executors.node.files import CACHES
from cluster_reconciler.executors.node.globs import path_parts
from cluster_reconciler.executors.node.protocol import Spec
from cluster_reconciler.executors.node.reasons import silence_limit_message
from cluster_reconciler.executors.node.trees.delivery import LINKS_FILE
from cluster_reconciler.executors.providers.docker.scripts import silence
from cluster_reconciler.executors.providers.docker.scripts.first_process import COMMON, FOLDER
from cluster_reconciler.executors.providers.docker.scripts.node import (
    KEPT,
    SUBMIT_JOB,
    quote_path,
    write_startup_script,
)

NO_SLEEP, NO_RECORD = 97, 98
"""Two exit codes of a container's entrypoint script.  `NO_SLEEP` means that the image lacks the
program `sleep`.  `NO_RECORD` means that the script cannot write its state file.
"""
EMPTY_FILES = {"life": b"\n" * 2048, "fence": b"0\n", "began": b"\n", "owed": b"\n"}
REASON_MAX = 1500
"""The maximum bytes of the reason for stopping a command, so that it fits into the container's
fixed-size state file.
"""
LISTED_MAX, SEARCHED_MAX = 20_000, 200_000
"""The most entries of the working folder that are listed before a command, and after it.  The first
limit is lower, because a request to start must be answered within `ANSWER_S`.
"""
UNSEARCHED = f"anything beyond the first {SEARCHED_MAX} entries of its folder"
"""This stands in a list of created files for those that the search has not reached."""
COMPLETE = "/"
"""This marks a list of relative paths as complete.  The lists of 0.11.0 never have it."""

# This is the entrypoint of a container that is reused for several commands.  It avoids three races:
# (1) A signal can arrive just before the script sleeps.  The handler sets `cr_woken`, which cuts
#     the sleep short.
# (2) A start and a stop can be requested at once.  A start writes the file `stage`, and then this
#     script checks the file `fence`.  A stop writes `fence`, and then checks `stage`.  So at least
#     one side sees the other, and the command is either never started or is stopped.
# (3) The command can exit by itself just before the script sends SIGTERM, and would wrongly count
#     as stopped.  So the script does nothing slow between checking the command and signalling it.
FIRST_PROCESS = f"""
cr_wake() {{ cr_woken=1; cr_end_nap; }}
{COMMON}
trap 'cr_last_end=stopped; cr_wake' TERM INT
trap cr_wake USR1
cr_kept={KEPT}
cr_record() {{
  printf '%s\\n' "$cr_life $cr_digest $cr_grace $*" 1<>$cr_kept/life || exit {NO_RECORD}
  (sync $cr_kept/life; :) 2>/dev/null
}}
cr_clear() {{
  for cr_x in stop pid code; do [ ! -s $cr_dir/before_$cr_x ] || : >$cr_dir/before_$cr_x; done
  for cr_x in job code main pid ready since stage stop stopping; do : >$cr_dir/$cr_x; done
  cr_job= cr_end= cr_why= cr_since=
}}
cr_begin() {{
  cr_read given cr_life cr_digest cr_grace cr_most
  read cr_fence <$cr_kept/fence
  read cr_x cr_y <$cr_kept/life
  if [ $cr_life -le ${{cr_fence:-0}} ] || [ $cr_life -le ${{cr_x:-0}} ]; then cr_clear; return; fi
  cr_later=$cr_x
  echo 1<>$cr_kept/began
  cr_record begun 0 -1
  cr_start
}}
cr_look() {{
  cr_clock; cr_code=143 cr_ran=-1 cr_exited=
  cr_read since cr_since && cr_ran=$((cr_now - cr_since))
  if [ -s $cr_dir/code ] || [ ! -e /proc/$cr_job ]; then
    cr_read stage cr_end || cr_end=running
    cr_read code cr_code || cr_code=137
    if [ $cr_code = 0 ] && cr_lacked_memory; then cr_code=137; fi
    cr_exited=1
  elif [ -s $cr_dir/stop ]; then
    cr_read stop cr_end cr_why
  elif [ $cr_most -gt 0 ] && [ $cr_ran -ge $cr_most ]; then
    cr_end=time-limit
  else
    cr_end=$cr_last_end
  fi
}}
cr_finish() {{
  (echo >$cr_dir/stopping)
  cr_say_ended
  if [ "$cr_exited" ]; then cr_record $cr_end $cr_code $cr_ran; fi
  cr_stop_first
  [ "$cr_exited" ] || cr_record $cr_end $cr_code $cr_ran "$cr_why"
  cr_stop_rest
  if ! cr_outlast; then
    cr_say killed; cr_kill -KILL -1
    cr_until=$((cr_now + 150)); cr_outlast || exit 137
  fi
  cr_clear
}}
[ "$cr_short" ] || exit {NO_SLEEP}
while :; do
  cr_woken= cr_pause=1
  if cr_read beat cr_beat cr_x cr_y && [ "$cr_beat" != "$cr_last" ]; then
    cr_last=$cr_beat cr_limit=$cr_x cr_silent=0
  fi
  [ $cr_silent -le $cr_limit ] || cr_last_end=alone
  if [ -z "$cr_job$cr_last_end" ] && [ -s $cr_dir/stage ]; then cr_begin; fi
  if [ "$cr_job" ]; then
    cr_look
    if [ "$cr_end" ]; then
      cr_finish
    elif [ $cr_most -gt 0 ] && [ $cr_ran -ge 0 ] && [ $((cr_most - cr_ran)) -lt 100 ]; then
      cr_pause=$cr_short
    fi
  fi
  [ -z "$cr_last_end" ] || [ "$cr_job" ] || exit 143
  sleep $cr_pause &
  cr_nap=$!
  [ -z "$cr_woken" ] || cr_end_nap
  if wait $cr_nap && [ $cr_pause = 1 ]; then cr_silent=$((cr_silent + 1)); fi
  cr_nap=
done
"""

STATE = f"""read cr_stage <{FOLDER}/stage; read cr_fence <{KEPT}/fence; read -r cr_x <{KEPT}/life
cr_answer="${{cr_stage:-idle}} ${{cr_fence:-0}} $cr_x\""""
"""Shell code that reports the state of a container's command, as "STAGE FENCE RECORD".

STAGE is a word such as "idle" or "running".  Start requests numbered up to FENCE are refused.
RECORD describes the command's latest start.  It is read last, so it is never older than STAGE.
"""

_SKIPPED = "|".join(f"*/{name}/" for name in ("__pycache__", ".git", *CACHES))
# This script lists the working folder, and stops after `$cr_max` entries.  It lists files before
# subfolders, so that one large subfolder cannot crowd out the files beside it.
_LIST = f"""
cr_list() {{
  for cr_file in "$1"* "$1".[!.]*; do
    [ $((cr_count += 1)) -le $cr_max ] || return
    [ -f "$cr_file" ] && printf '%s\\000' "$cr_file"
  done
  for cr_file in "$1"*/ "$1".[!.]*/; do
    [ $cr_count -le $cr_max ] || return
    case /$cr_file in {_SKIPPED}|$2) continue;; esac
    [ -d "$cr_file" ] && [ ! -h "${{cr_file%/}}" ] && [ ! -e "$cr_file"pyvenv.cfg ] &&
      cr_list "$cr_file"
  done
}}
cr_count=0; cr_list ''"""

# This shell code expands a glob, including `**`.  `cr_match FOLDER/ GLOB/` calls `cr_matched` for
# each match in the folder.  Both arguments must end with a slash.
MATCH = """IFS=
cr_matched() { printf '%s\\000' "$1"; }
cr_match() {
  if [ -z "$2" ]; then
    [ -f "${1%/}" ] || [ -d "$1" ] && cr_matched "$1"
  elif [ "${2%%/*}" = '**' ]; then
    cr_match "$1" "${2#*/}"
    for cr_file in "$1"*; do
      [ -d "$cr_file" ] && [ ! -h "$cr_file" ] && cr_match "$cr_file/" "$2"
    done
  else
    for cr_file in "$1${2%%/*}" "$1"${2%%/*}; do
      case $cr_file in */.|*/..) continue;; esac
      [ -e "$cr_file" ] && cr_match "$cr_file/" "${2#*/}"
    done
  fi
}"""

_FIND_FILES = f"""{MATCH}
cr_matched() {{
  [ $((cr_count += 1)) -le {LISTED_MAX} ] || exit
  if [ -f "${{1%/}}" ]; then
    printf '%s\\000' "${{1%/}}"
  elif [ -d "$1" ]; then
    for cr_file in "$1"* "$1".[!.]* "$1"..?*; do
      [ ! -e "$cr_file" ] || cr_matched "$cr_file/"
    done
  fi
}}"""

# Clear /dev/shm before each start, because segments left by a killed command could fill it.  Keep
# the files that `setup` created there, because `setup` does not run again.
_EACH_SEGMENT = f"for cr_x in /dev/shm/* /dev/shm/.[!.]*; do cr_y={FOLDER}/shm-${{cr_x##*/}}"
_CLEAR_SHM = f"""[ ! -e {FOLDER}/shm ] || {_EACH_SEGMENT}
  [ -e "$cr_y" ] || [ ! -e "$cr_x" ] || rm -rf "$cr_x"
done"""
_NOTE_SHM = f"""[ -e {FOLDER}/shm ] || {_EACH_SEGMENT}; true >"$cr_y"; done; true >{FOLDER}/shm"""
_FORGET_SHM = f"[ ! -e {FOLDER}/shm ] || rm -f {FOLDER}/shm*"


def list_files_script(mounts: Iterable[str], most: int) -> str:
    """Return shell code that lists up to `most` files of the working folder, each ended by NUL.

    The folders in `mounts` are skipped.
    """
    skipped = "".join(f"|{quote(f'/{mount}/')}" for mount in mounts)
    return f"cr_max={most}{_LIST.replace('|$2', skipped)}"


def search_files_script(mounts: Iterable[str]) -> str:
    """Return shell code like `list_files_script`, which adds `UNSEARCHED` to an incomplete list."""
    mark = f"[ $cr_count -le $cr_max ] || printf '%s\\000' {quote(UNSEARCHED)}"
    return f"{list_files_script(mounts, SEARCHED_MAX)}; {mark}"


def list_links_script(mounts: Iterable[str]) -> str:
    """Return shell code like `list_files_script`, for the symbolic links only."""
    return list_files_script(mounts, SEARCHED_MAX).replace("[ -f ", "[ -h ", 1)


def file_stats_script(
    mounts: Iterable[str], most: int, fields: str = "%s %y", more: str = ""
) -> str:
    """Return shell code that prints "FIELDS/PATH" for the files in the working folder, and for the
    paths in `more`.  The default fields are the size and the mtime.

    The code needs `xargs` and `stat` in the image.
    """
    return f"({list_files_script(mounts, most)}) | TZ=UTC0 xargs -0 stat -c '{fields}/%n' -- {more}"


def _find_files_script(globs: Iterable[str]) -> str:
    """Return shell code that prints the files that match each glob, separated by NUL.  After a glob
    whose list is complete, the code prints `/GLOB`.
    """
    lines = [_FIND_FILES, "printf '\\000'"]
    for glob in globs:
        rest = quote("".join(f"{part}/" for part in path_parts(glob)))
        lines.append(f"(cr_count=0; cr_match ./ {rest}; printf '/%s\\000' {quote(glob)})")
    return "\n".join(lines)


def start_life_script(
    spec: Spec, mounts: Iterable[str], *, is_setup: bool, has_outputs: bool, has_own_shm: bool
) -> str:
    """Return shell code that asks the container's entrypoint to start the node's command.  The code
    does nothing if a command is already running.

    `is_setup` means that this is the node's setup, not its main command.  With `has_own_shm`, the
    container has a private /dev/shm, which the code cleans up first.  Raises ProviderError.
    """
    life, times = spec["life"], (spec["stop_time"], spec.get("time_limit", 0))
    given = [life["number"], life["digest"], *(math.ceil(seconds * 100) for seconds in times)]
    # Use `setsid` to give the command its own process group, so that a `kill 0` in the command does
    # not reach the container's first process.
    first = ["cr_apart=$(command -v setsid)"]
    last = [f"cr_clock; echo $cr_now >{FOLDER}/since; kill -USR1 1"]
    if limit := spec.get("silence_limit"):
        sources = [quote_path(path) for paths in spec["sources"].values() for path in paths]
        request = request_stop_script("time-limit", silence_limit_message(limit["seconds"]))
        first += [silence.PREPARE]
        last += [silence.watchdog_script(limit, sources, MATCH, request)]
    lines = [f": >{FOLDER}/stop; echo {' '.join(map(str, given))} >{FOLDER}/given"]
    lines += [write_startup_script(spec, first, last)]
    if has_own_shm:
        lines += [_CLEAR_SHM, _FORGET_SHM if is_setup else _NOTE_SHM]
    before = f"{KEPT}/before"
    found = f"{KEPT}/found"
    states = f"{KEPT}/states"
    if is_setup:
        lines += [f"true >{before}; true >{found}; true >{states}"]
    else:
        lines += [f"[ -s {states} ] || [ ! -s {KEPT}/{LINKS_FILE} ] || . {KEPT}/{LINKS_FILE}"]
        lines += [f"[ -s {states} ] || {file_stats_script(mounts, LISTED_MAX)} >{states}"]
        listing = list_files_script(mounts, LISTED_MAX)
        listing += f"; [ $cr_count -gt $cr_max ] || printf '{COMPLETE}\\000'"
        lines += [f"[ -s {before} ] || {{ printf '\\000'; {listing}; }} >{before}"]
        noted = f"{KEPT}/recipe"
        recipe = quote(spec.get("recipe", ""))
        lines += [f"cr_x=; [ ! -s {noted} ] || read cr_x <{noted}"]
        lines += [f'[ "$cr_x" = {recipe} ] || {{ true >{found}; echo {recipe} 1<>{noted}; }}']
        lines += [f"[ -s {found} ] || ({_find_files_script(life['results'])}\n) >{found}"]
        if has_outputs:
            owed = "yes" if life["results"] else "sum"
        else:
            owed = "job" if life["may_end"] else "no "
        lines += [f"echo '{owed}' 1<>{KEPT}/owed"]
        if life["results"]:
            lines += [f"printf '%s\\000' {' '.join(map(quote, life['results']))} >{KEPT}/results"]
    return f"[ -s {FOLDER}/stage ] || (umask 77\n" + "\n".join([*lines, SUBMIT_JOB]) + ")"


def request_stop_script(cause: str, reason: str = "") -> str:
    """Return shell code that asks the container's entrypoint to stop the running command, if any,
    and to record `cause` and `reason`.
    """
    line = " ".join(f"{cause} {reason}".replace("\0", "").split())
    line = line.encode(errors="replace")[:REASON_MAX].decode(errors="ignore")
    request = f"printf '%s\\n' {quote(line)} >{FOLDER}/stop; kill -USR1 1"
    return f"[ ! -s {FOLDER}/stage ] || [ -s {FOLDER}/stop ] || {{ {request}; }}"


def cancel_outdated_script(number: int) -> str:
    """Return shell code that cancels an outdated command in the container.

    Each start of a command gets a higher number.  The running command is cancelled if its number is
    below `number`.
    """
    stop = request_stop_script("cancelled")
    return f"read cr_x cr_y <{FOLDER}/given; [ $cr_x -ge {number} ] || {{ {stop}; }}"


def stop_and_fence_script(number: int) -> str:
    """Return shell code that stops the container's command.  If nothing is running, the code prints
    "idle".

    Start requests are numbered.  The code also makes the container reject those up to `number`, so
    that a delayed request cannot undo the stop.
    """
    return f"""read cr_x <{KEPT}/fence
[ ${{cr_x:-0}} -ge {number} ] || echo {number} 1<>{KEPT}/fence
if [ -s {FOLDER}/stage ]; then {request_stop_script("cancelled")}; else printf idle; fi"""
