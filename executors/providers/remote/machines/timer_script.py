"""The script that a rented machine runs at each boot.  It needs only a POSIX shell and Linux.

The script is a self-destruct timer, controlled by the files that `node/keeper/timer.py` describes.
It copies the deadline to `DEADLINE` in the same format: the date, the remaining seconds, and the
margin.  After a reboot the date applies.  If the clock is behind, the machine gets at most the
seconds that remained.  If the clock is ahead, it gets the margin to allow a login, but only
once for each renewal.  A machine that its timer has stopped always gets time for a login at its
next start.
"""

from cluster_reconciler.executors.node.keeper.life import LIFE_FILE
from cluster_reconciler.executors.node.keeper.timer import (
    DEADLINE,
    FAILED,
    JOB,
    LINE_BYTES,
    NAME,
    OFF,
    ORDERS,
    OWED,
    TRY,
)
from cluster_reconciler.executors.provider import ProviderError

SCRIPT_BYTES_MAX = 2800
RETRY_PAUSE_S, TRY_S = 5, 90
"""The minimum seconds between a machine's tries to destroy itself (RETRY_PAUSE_S), and the timeout
of each try (TRY_S).
"""

# The variables of this script (in `node/keeper/timer.py`, e is END, k is LIMIT, and s is MARGIN):
#   u, t  The uptime and the Unix time.
#   e, l  The uptime at which the machine ends, and the seconds left until then.
#   k     The latest uptime to which the end may be postponed.
#   s     The minimum seconds that the machine stays up after a reboot.
#   T     The error log of the self-destruct command.  The command runs even if the log cannot be
#         written.  The log is created at boot, before a user could put a symlink there.
# In the last line, `command eval` keeps the shell from exiting on an error such as a failed fork.
_TIMER = f"""trap "" HUP
cd /
printf {NAME} >/proc/self/comm
echo -1000 >/proc/self/oom_score_adj
M={ORDERS} D={DEADLINE} n=0
mkdir -p ${{M%/*}} ${{D%/*}}
get() {{ [ -f $1 ] && read -r a b c z <$1 && [ "$z" = "$c:$b:$a" ] &&
case $a$b$c in *[!0-9]*) false;; esac; }}
put() {{ printf "%-{LINE_BYTES - 1}s\\n" "$2 $3 $4 $4:$3:$2" 1<>$1; }}
now() {{ IFS=. read -r u z </proc/uptime; t=$(date +%s); }}
offer() {{ put $M $e $k $s; chmod 666 $M; }}
tick() {{
if get $M; then e=$a k=$b s=$c; else offer; fi
now
l=$((e>u?e-u:0))
put $D $((t+l)) $l $((k-e<s?k-e:s))
if [ $l = 0 ] && [ $u -ge $n ]; then
n=$((u+{RETRY_PAUSE_S}))
E=$T; true >$E || E=/dev/null
$(command -v timeout && echo {TRY_S}) sh -c "$X" 2>$E || printf "\\n{FAILED}" >>$E
fi
}}
X=$4 T=$M{TRY.removeprefix(ORDERS)}
true >$T; chmod 644 $T
get $D || a=$1 b=$2 c=$3
now
l=$((a-t<b?a-t:b))
e=$((u+(l>c?l:c)))
k=$e s=0
offer
while :; do command eval tick; command eval sleep 1; done"""

_PUT, _BOOT = "put $D", "get $D ||"
# A shell test for whether the job's keeper, with the pid `$a`, still runs.  Looking for `LIFE_FILE`
# in that process's working directory rules out a zombie and a reused pid.
_JOB_RUNS = f"get $J && [ $u -lt $b -a $u -lt $k -a -e /proc/$a/cwd/{LIFE_FILE} ]"
# This version of the timer can also stop the machine.  `$Z` is the destroy command and `$Y` the
# stop command.  When a stopped machine boots, the reconciler has `$W` seconds to connect.
_STOPPING_TIMER = _TIMER.replace(
    _PUT,
    f"[ $l = 0 ] && {_JOB_RUNS} && l=1\n"
    f"X=$Z; [ -s $O ] && X=$Y\n[ $l = 0 ] && k=$((e+W)) s=$W\n{_PUT}",
).replace(
    _BOOT,
    f"Z=$4 Y=$5 W=$6 O=$D{OWED.removeprefix(DEADLINE)} F=$D{OFF.removeprefix(DEADLINE)} "
    f"J=$M{JOB.removeprefix(ORDERS)}\nnow; get $D && echo $((t-a+b)) >>$F\n"
    f"touch $O $F; true >$J; chmod 666 $O $J; chmod 644 $F\n{_BOOT}",
)


def self_destruct_script(
    self_destruct: str, *, date: int, most: int, least: int, self_stop: str = "", login: int = 0
) -> str:
    """Return a boot script that starts a background timer, which destroys the machine at a
    deadline.

    The deadline starts as the Unix time `date`, but is at least `least` and at most `most` seconds
    after the boot.  At the deadline, the timer runs the shell command `self_destruct`.

    `self_stop` is an optional command that only stops the machine.  The timer runs it instead if
    the machine has results that nobody has fetched.  When that machine boots again, the reconciler
    has `login` seconds to connect.

    Raises ProviderError if these commands make the script too long.
    """
    timer = _TIMER
    words = _shell_quote(self_destruct)
    # Use the longer `_STOPPING_TIMER` only when needed.  Together with a plug-in's long
    # `self_destruct` command, that script might exceed `SCRIPT_BYTES_MAX`.
    if self_stop:
        timer = _STOPPING_TIMER
        words = f"{words} {_shell_quote(self_stop)} {login}"
    script = (
        f"if ! grep -qs '^[0-9]* ({NAME}) [^Z]' /proc/[0-9]*/stat; then\n"
        "PATH=$PATH:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin "
        f"$(command -v setsid) /bin/sh -c '{timer}' {NAME} {date} {most} {least} "
        f"{words} </dev/null >/dev/null 2>&1 &\nfi\n"
    )
    if (excess := len(script.encode()) - SCRIPT_BYTES_MAX) > 0:
        both = " with self_stop" if self_stop else ""
        raise ProviderError(
            f"the provider's Traits.self_destruct command{both} is too long for the machine's "
            f"start script; shorten it by {excess} bytes",
            needs_user=True,
        )
    return script


def _shell_quote(text: str) -> str:
    """Quote text for the shell, more compactly than `shlex.quote` does."""
    return "'" + text.replace("'", "'\\''") + "'"
