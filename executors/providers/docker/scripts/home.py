"""Gives a container's user a home that it may write, as `keeper/pod.py` does in a pod."""

FOLDER = "/.cluster-reconciler-home"
"""The folder in which a user other than root may make its home."""

# This script gives the user a substitute home folder if $HOME is not writable.  If $HOME does not
# exist, the script tests its nearest existing parent, since the user may be able to create it.
ENTER = f"""cr_link_entries() {{
  for cr_entry in "$1"/* "$1"/.[!.]*; do
    case $cr_entry in /.cluster-reconciler*|/bin|/etc|/lib|/opt|/run|/usr|/var) continue;; esac
    if [ "${{cr_entry##*/}}" = .cache ] && [ ! -w "$cr_entry" ]; then
      mkdir "$2/.cache" && cr_link_entries "$cr_entry" "$2/.cache"
    elif [ -e "$cr_entry" ]; then
      ln -s "$cr_entry" "$2"
    fi
  done
}}
cr_home=/${{HOME#/}}
until [ -e "$cr_home/" ]; do cr_home=${{cr_home%/*}}; done
if [ ! -w "$cr_home/" ] && [ -d {FOLDER} ]; then
  (mkdir -m 700 {FOLDER}/user && cr_link_entries "${{HOME%/}}" {FOLDER}/user) 2>/dev/null
  [ ! -w {FOLDER}/user ] || export HOME={FOLDER}/user
  id -un >/dev/null 2>&1 || export USER="${{USER:-user}}"
fi"""
"""Shell code that replaces a `HOME` that is not writable, and links its contents into the new one.

It also names a user whom /etc/passwd lacks, since PyTorch asks for the name to find its cache.
"""
