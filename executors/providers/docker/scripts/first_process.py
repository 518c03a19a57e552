"""The shell functions of a container's first process, shared by `node.py` and `lives.py`.
`node.py` describes the files that they use.

Programs log to /proc/1/fd/2, so the first process never redirects its own standard error, not even
for one command.  Any command that may print an error runs in a subshell.
"""

FOLDER = "/.cluster-reconciler"
MARK = "[cluster-reconciler] "
"""The prefix of the status lines that the provider's scripts print in a container, which tells them
from the command's own output.
"""

# Count out-of-memory kills from the cgroup.  The engine reports such a kill only after the
# container has ended, and does not say in which life it happened.
MEMORY = f"""
cr_count_kills() {{
  cr_kills=0
  for cr_file in /sys/fs/cgroup/memory.events /sys/fs/cgroup/memory/memory.oom_control; do
    [ -r $cr_file ] && while read cr_x cr_y; do
      [ "$cr_x" != oom_kill ] || cr_kills=$cr_y
    done <$cr_file
  done
  return 0
}}
cr_lacked_memory() {{
  [ -s {FOLDER}/kills ] && cr_count_kills && read cr_x <{FOLDER}/kills && [ $cr_kills -gt $cr_x ]
}}
"""

KILL_TREE = """
cr_kill_tree() {
  kill -STOP $1
  for cr_file in /proc/[0-9]*/stat; do
    read -r cr_x <$cr_file && case ${cr_x##*) } in ?" $1 "*) cr_kill_tree ${cr_x%% *};; esac
  done
  kill -KILL $1
}
"""

# `cr_start` runs the node's startup script in the background.  It avoids `&`, which makes a command
# ignore SIGINT and SIGQUIT, and some shells cannot undo that.  Instead, the script starts in the
# foreground of a subshell and kills that subshell, so that the caller stops waiting.
_START = """
cr_start() {
  cr_count_kills
  ( echo $cr_kills >$cr_dir/kills
    ( ( read cr_job cr_x cr_x cr_y cr_x </proc/self/stat
        trap : TERM; echo $cr_job >$cr_dir/pid; kill -KILL $cr_y
        (. $cr_dir/job); echo $? >$cr_dir/code; kill -USR1 1
      ); : ); : ) 2>/dev/null
  cr_read pid cr_job || cr_job=none
}
"""

# `cr_find_main` prints the pid of the command's main process, if there is one.  It uses the same
# rule as `keeper/main_process.py`.
_FIND_MAIN = """
cr_is_shell() {
  read cr_x </proc/$1/comm
  case $cr_x in sh|ash|dash|bash|ksh|mksh|zsh) return;; esac
  [ /proc/$1/exe -ef /bin/sh ] || [ /proc/$1/exe -ef /bin/bash ] || return
  [ -f /proc/$1/fd/10 ] || [ -f /proc/$1/fd/255 ]
}
cr_traps() {
  while read cr_x cr_y && [ "$cr_x" != SigCgt: ]; do :; done </proc/$1/status
  [ $((0x$cr_y >> (cr_number - 1) & 1)) = 1 ] || return
  cr_y=
  for cr_file in /proc/$1/cmdline /proc/$1/fd/10 /proc/$1/fd/255; do
    [ -f $cr_file ] && while read -r cr_x || [ "$cr_x" ]; do
      case $cr_x in *"trap "*) cr_y=1;; esac
      case $cr_y$cr_x in 1*" $cr_name"*|1*" SIG$cr_name"*|1*[\\'\\"]" $cr_number"*) return;; esac
    done <$cr_file
  done
  return 1
}
cr_find_main() {
  while cr_is_shell $cr_main && ! cr_traps $cr_main; do
    kill -STOP $cr_main
    set --
    for cr_file in /proc/[0-9]*/stat; do
      read -r cr_x <$cr_file || continue
      case ${cr_x##*) } in [!Z]" $cr_main "*) set -- "$@" ${cr_x%% *};; esac
    done
    cr_main=0
    for cr_x do
      for cr_y do
        [ -p /proc/$cr_x/fd/0 ] && [ /proc/$cr_x/fd/0 -ef /proc/$cr_y/fd/1 ] && continue 2
      done
      [ $cr_x -lt $cr_main ] || cr_main=$cr_x
    done
    [ $cr_main != 0 ] || return
  done
  echo $cr_main
}
"""

# These shell functions start the user's `before_stop` hook in the background, and wait for it.
# They read the hook's time limit from a comment in the first line of its script.
_BEFORE_STOP = """
cr_start_before_stop() {
  cr_read before_stop cr_x cr_before || return
  cr_before=$((cr_now + cr_before))
  ( ( ( read cr_hook cr_x cr_x cr_y cr_x </proc/self/stat
        echo $cr_hook >$cr_dir/before_pid; kill -KILL $cr_y
        (. $cr_dir/before_stop); echo $? >$cr_dir/before_code
      ); : ); : ) 2>/dev/null
}
cr_await_before_stop() {
  cr_read before_pid cr_hook || cr_hook=none
  while [ ! -s $cr_dir/before_code ] && [ -e /proc/$cr_hook ]; do
    cr_clock
    if [ $cr_now -gt $cr_before ]; then
      (cr_kill_tree $cr_hook) 2>/dev/null
      cr_say before-stop late
      return
    fi
    (sleep $cr_short; :) 2>/dev/null
  done
  cr_read before_code cr_x || cr_x=137
  [ $cr_x = 0 ] || cr_say before-stop $cr_x
}
"""

# These shell functions stop the node's command in two phases.  `cr_stop_first` starts the
# `before_stop` hook or sends the stop signal.  `cr_stop_rest` waits for the hook and the main
# process, and then sends SIGTERM to all other processes.  The grace period ends at the time
# `cr_until`.
_STOP = """
cr_term_all() { (kill -TERM -1; kill -CONT -1) 2>/dev/null; }
cr_stop_first() {
  cr_clock; cr_until=$((cr_now + cr_grace)) cr_before=
  [ "$cr_exited" ] || cr_start_before_stop
  [ "$cr_before" ] || cr_signal
}
cr_signal() {
  if [ -z "$cr_exited" ] && cr_read main cr_main cr_number cr_name; then
    cr_main=$(exec 2>/dev/null; cr_find_main)
  else
    cr_main=
  fi
  [ "$cr_main" ] && cr_kill -$cr_number $cr_main && cr_kill -CONT $cr_main || cr_main=
  [ "$cr_main" ] || cr_term_all
}
cr_stop_rest() {
  if [ "$cr_before" ]; then cr_await_before_stop; cr_signal; fi
  [ "$cr_main" ] || return 0
  ( while cr_clock && [ $cr_now -le $cr_until ] && read -r cr_x </proc/$cr_main/stat; do
      case ${cr_x##*) } in Z*) break;; esac
      sleep $cr_short
    done; sleep $cr_short ) 2>/dev/null
  cr_term_all
}
cr_outlast() {
  while cr_kill -0 -1; do
    cr_clock; [ $cr_now -le $cr_until ] || return 1
    (sleep $cr_short; :) 2>/dev/null
  done
}
"""

# `cr_end_nap` interrupts `sleep` with SIGPIPE, because shells print no message for that signal.
# `read` is tried twice, because a signal can interrupt it.
COMMON = f"""
exec 3>&2
cr_dir={FOLDER} cr_limit=$1 cr_silent=0
cr_say() {{ (echo "{MARK}$*"; echo "{MARK}$*" >&3); }}
cr_read() {{
  cr_file=$cr_dir/$1; shift
  [ -s $cr_file ] && {{ read -r "$@" <$cr_file || read -r "$@" <$cr_file; }}
}}
cr_clock() {{
  read cr_now cr_x </proc/uptime || read cr_now cr_x </proc/uptime
  cr_now=$((${{cr_now%.*}} * 100 + 1${{cr_now#*.}}))
}}
cr_kill() {{ (kill "$@") 2>/dev/null; }}
cr_end_nap() {{ [ -z "$cr_nap" ] || cr_kill -PIPE $cr_nap; }}
cr_filled_shm() {{
  [ $cr_code != 0 ] && (exec 2>/dev/null; [ "$(stat -f -c %a /dev/shm)" = 0 ])
}}
cr_say_ended() {{
  if cr_filled_shm; then cr_say shm-full; fi
  if cr_lacked_memory; then cr_say out-of-memory; fi
  cr_say ended $cr_end $cr_code
}}
{MEMORY}{KILL_TREE}{_START}{_FIND_MAIN}{_BEFORE_STOP}{_STOP}
cr_short=0.02
(sleep 0.001) 2>/dev/null || {{ cr_short=1; (sleep 0) 2>/dev/null || cr_short=; }}
"""
"""The shell functions and variables that the entrypoint scripts of all containers share.

The variable `cr_short` is the shortest time that the image's `sleep` supports, and is empty if it
has no `sleep`.
"""
