"""The startup scripts of a Vast.ai container.  Listings show them, so they must hold no secret."""

import shlex

ONSTART_MAX = 4048
_FOLDER = "~root/.cluster-reconciler"
_WAIT_S = 20

_ONSTART = """if [ "$CONTAINER_API_KEY" ]; then :
{script}
fi
mkdir -p {folder} ~root/.ssh
touch ~root/.no_auto_tmux
(umask 077; sh -c 'unset CONTAINER_API_KEY JUPYTER_TOKEN HOME PWD OLDPWD SHLVL _; export -p' \
>{folder}/new) && mv {folder}/new {folder}/env
k=~root/.ssh/authorized_keys p={key}
grep -qsF "$p" $k || printf '\\n%s\\n' "$p" >>$k
chown root ~root ~root/.ssh $k; chmod go-w ~root ~root/.ssh $k
"""

_LOGIN = f"""n=0
until [ -e {_FOLDER}/env ]; do
[ $((n += 1)) -le {_WAIT_S} ] || {{ echo "its start script has not run" >&2; exit 1; }}
sleep 1
done
. {_FOLDER}/env
v=/venv/${{ACTIVE_VENV:-main}}
if [ -x "$v/bin/python" ]; then
PATH=$v/bin:$PATH
if [ -d "$v/conda-meta" ]; then export CONDA_PREFIX="$v"; else export VIRTUAL_ENV="$v"; fi
fi
command -v "$1" >/dev/null || {{ echo "a node needs Python, and its image has no $1" >&2; exit 1; }}
exec "$@"
"""

_REQUEST = (
    "import sys,urllib.request as r;u,h,m,d,j=sys.argv[1:];"
    'print(r.urlopen(r.Request(u,d.encode(),dict(x.split(": ")for x in(h,j)),method=m),'
    "timeout=30).read())"
)


def boot_script(script: str, public_key: str) -> str:
    """Build the container's boot script.  It begins with `script`, which starts the self-destruct
    timer, so that the timer runs even if later steps fail on a full disk.

    A container without its own API key cannot end itself, so it starts no timer.  The reconciler
    then warns that the timer is missing.
    """
    return _ONSTART.format(folder=_FOLDER, script=script, key=shlex.quote(public_key))


def with_image_environment(python: str) -> str:
    """Wrap the command `python` so that, when run over SSH, it has the environment that the
    container image defines.

    An SSH session lacks the image's PATH and its virtual environment in /venv/main, so it might not
    find Python at all.

    The wrapper also waits for the container's boot script.  That ensures that the machine's
    self-destruct timer is running before any node starts.
    """
    return f"sh -c {shlex.quote(_LOGIN)} sh {python}"


def self_destruct_command(url: str) -> str:
    """Return the shell command with which a container destroys its own instance."""
    return _own_instance_api_command(url, "DELETE", "{}")


def self_stop_command(url: str) -> str:
    """Return the shell command with which a container stops its own instance."""
    return _own_instance_api_command(url, "PUT", '{"state":"stopped"}')


def _own_instance_api_command(url: str, method: str, body: str) -> str:
    """Return a shell command with which a container calls Vast.ai's API to act on its own instance.

    The command authenticates with the API key that Vast.ai gives the container, which works for
    that instance only.  It tries curl, then wget, then Python, because an image may lack any of
    them.  It judges success by the response body, because Vast.ai may send an error with status
    200.
    """
    return (
        f'u={shlex.quote(url)}"/api/v0/instances/$CONTAINER_ID/" m={method} d={shlex.quote(body)} '
        'h="Authorization: Bearer $CONTAINER_API_KEY" j="Content-Type: application/json";'
        'r=$(curl -fsSm30 -X$m -H"$h" -H"$j" -d$d "$u"||'
        'wget -qO- -t1 -T30 --method=$m --header="$h" --header="$j" --body-data=$d "$u"||'
        f'"$(command -v python3||echo python)" -c {shlex.quote(_REQUEST)} "$u" "$h" $m $d "$j")&&'
        "case $r in *cess?:\\ true*|*cess?:true*);;*)echo $r>&2;false;esac"
    )
