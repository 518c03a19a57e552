"""The scripts that run in a container.  Every listing shows them, so they hold no secret."""

import shlex

ONSTART_MAX = 4048
_FOLDER = "~root/.cluster-reconciler"
_WAIT_S = 20

_ONSTART = """{script}
mkdir -p {folder} ~root/.ssh
touch ~root/.no_auto_tmux
(umask 077; sh -c 'unset CONTAINER_API_KEY JUPYTER_TOKEN HOME PWD OLDPWD SHLVL _; export -p' \
>{folder}/new) && mv {folder}/new {folder}/env
k=~root/.ssh/authorized_keys
grep -qsF {key} $k || printf '\\n%s\\n' {key} >>$k
chown root ~root ~root/.ssh $k; chmod go-w ~root ~root/.ssh $k
"""

_LOGIN = f"""n=0
until [ -e {_FOLDER}/env ]; do
[ $((n += 1)) -le {_WAIT_S} ] || {{ echo "its start script has not run" >&2; exit 1; }}
sleep 1
done
. {_FOLDER}/env
command -v "$1" >/dev/null || {{ echo "a node needs Python, and its image has no $1" >&2; exit 1; }}
exec "$@"
"""

_DELETE = (
    "import sys,urllib.request as r;u,h=sys.argv[1:];"
    'r.urlopen(r.Request(u,headers=dict([h.split(": ")]),method="DELETE"),timeout=30)'
)


def onstart(script: str, public_key: str) -> str:
    """The timer comes first, because it starts even if the disk is full."""
    return _ONSTART.format(folder=_FOLDER, script=script, key=shlex.quote(public_key))


def with_image_environment(python: str) -> str:
    """The words that start this Python at a login.

    A login does not get the image's variables, and in many images only their PATH leads to Python.
    sshd listens before `onstart` runs, so this waits: no node starts without its timer.
    """
    return f"sh -c {shlex.quote(_LOGIN)} sh {python}"


def self_destruct(url: str) -> str:
    """The container's own key can act only on that container.  An image may lack any one client."""
    return (
        f'u={shlex.quote(url)}"/api/v0/instances/$CONTAINER_ID/"; '
        'h="Authorization: Bearer $CONTAINER_API_KEY"; '
        'curl -fsS -m 30 -X DELETE -H "$h" "$u" || '
        'wget -qO- -t 1 -T 30 --method=DELETE --header="$h" "$u" || '
        f'"$(command -v python3 || echo python)" -c {shlex.quote(_DELETE)} "$u" "$h"'
    )
