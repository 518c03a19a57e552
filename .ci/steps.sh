# Runs the steps of .ci/run, which sources this file, and reports on them.
#
# The step `some-name` is the function `step_some_name`.  It runs once, also if it fails.
# shellcheck shell=bash

workspace=$(mktemp -d)
started=$SECONDS
failed=$workspace/failed     # A line for each step that failed.
left_out=$workspace/left-out # A line for each thing that could not be checked here.
lanes=()                     # The process groups of the lanes that are running.
mkdir "$workspace/logs"

clean_up() {
  local code=$? lane log
  for lane in "${lanes[@]}"; do
    kill -INT -- "-$lane" 2>/dev/null || true # After SIGINT, pytest still stops its servers.
  done
  wait
  for log in "$workspace"/logs/*; do
    [[ -e $log ]] || continue
    say "${log##*/}, which was interrupted"
    cat "$log"
  done
  rm -rf -- "$workspace"
  exit "$code"
}
trap clean_up EXIT
trap 'exit 129' HUP
trap 'exit 130' INT
trap 'exit 143' TERM

say() { printf '\n==> %s\n' "$*"; }

# Runs each of these set-up functions, unless a step of any lane has already done so.
need() {
  local setup
  for setup in "$@"; do
    (
      flock 9
      [[ ! -e $workspace/$setup.done ]] || exit 0
      "$setup" 9>&-
      touch "$workspace/$setup.done"
    ) 9>"$workspace/$setup.lock"
  done
}

# Fails in CI.  Elsewhere it adds its argument to the list of what was not checked.
leave_out() {
  [[ -z ${CI:-} ]] || return 1
  echo "$1" >>"$left_out"
}

# Runs one step, and prints its log when it ends.  A failed test is named even before that.
run_step() {
  local name=$1 log=$workspace/logs/$1 begin=$SECONDS code=0 step
  : >"$log"
  # With an `if` or `||` around the function, Bash would ignore `set -e` inside it.
  (
    # Bash makes a background job ignore these signals.  Without a handler, it would also go on
    # after a SIGINT that arrives just as a command ends.
    trap 'exit 130' INT
    trap - QUIT
    "step_${name//-/_}"
  ) >>"$log" 2>&1 &
  step=$!
  tail -n +1 -f -s 0.2 --pid "$step" "$log" | sed -un "s/^Failed: /Failed in $name: /p"
  wait "$step" || code=$?
  {
    flock 9
    say "$name"
    cat "$log"
    if ((code == 0)); then
      echo "--- passed: $name ($((SECONDS - begin)) s)"
    else
      echo "--- FAILED: $name (exit code $code, $((SECONDS - begin)) s)"
      echo "$name" >>"$failed"
    fi
  } 9>"$workspace/output.lock"
  rm "$log"
}

run_lane() {
  local name
  trap 'wait; exit 130' INT
  for name in $1; do
    run_step "$name"
  done
}

# Runs its arguments side by side, and ends the run if a step has failed.  Each argument is a lane:
# the names of steps that run one after another.
run_stage() {
  local lane
  set -m # Each lane gets its own process group, so that `clean_up` can end all of it.
  for lane in "$@"; do
    run_lane "$lane" &
    lanes+=($!)
  done
  set +m
  for lane in "${lanes[@]}"; do
    wait "$lane" || echo "a lane that broke off" >>"$failed"
  done
  lanes=()
  [[ ! -s $failed ]] || finish
}

finish() {
  local code=0
  if [[ -s $failed ]]; then
    say "FAILED after $((SECONDS - started)) s:$(sed 's/.*/ [&]/' "$failed" | tr -d '\n')"
    code=1
  else
    say "All steps passed in $((SECONDS - started)) s."
  fi
  [[ ! -s $left_out ]] || sort -u "$left_out" | sed 's/.*/Not checked: &./'
  exit "$code"
}
