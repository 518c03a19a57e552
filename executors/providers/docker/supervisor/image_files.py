"""Deals with the old data and results that an image has in its working folder, as after `COPY . .`.

Functions raise ProviderError.
"""

import os
import re
from shlex import quote

from cluster_reconciler.executors.log import logger
from cluster_reconciler.executors.matrix_files import RESERVED
from cluster_reconciler.executors.node.globs import covers, parts_of
from cluster_reconciler.executors.providers.docker.disk import Disk
from cluster_reconciler.executors.providers.docker.engine.api import NoEngineAnswer
from cluster_reconciler.executors.providers.docker.supervisor import record
from cluster_reconciler.executors.text import quoted, some
from cluster_reconciler.messages import BootstrapSessionSpec, Lifecycle, LifeSpec

PATHS_AT_ONCE = 500

# `cr_find FOLDER/ GLOB/ ACTION` calls the action for each match.  It enters no mount, and no link,
# which may lead to one.  `cr_all` prints a folder, with a slash, and everything in it.
_FIND = """IFS=
cr_enters() { [ -d "$1" ] && [ ! -h "$1" ] && ! cr_is_mount "$1"; }
cr_in_mount() {
  cr_x=.
  until [ "$cr_x" -ef / ]; do
    if [ ! -d "$cr_x" ] || cr_is_mount "$cr_x"; then return 0; fi
    cr_x=$cr_x/..
  done
  return 1
}
cr_file() {
  [ -h "$1" ] || [ -f "$1" ] && ! cr_is_mount "$1" && printf '%s\\000' "${1#./}"
}
cr_own() { [ -d "$1" ] || cr_file "$1"; }
cr_all() {
  cr_enters "$1" || { cr_file "$1"; return; }
  printf '%s/\\000' "${1#./}"
  for cr_x in "$1"/* "$1"/.[!.]* "$1"/..?*; do cr_all "$cr_x"; done
}
cr_find() {
  if [ "${2%%/*}" = '**' ]; then
    cr_x=${2#*/}; cr_find "$1" "${cr_x:-*/}" $3
    for cr_x in "$1"*; do
      cr_enters "$cr_x" && [ ! -e "$cr_x/pyvenv.cfg" ] && cr_find "$cr_x/" "$2" $3
    done
  else
    for cr_x in "$1${2%%/*}" "$1"${2%%/*}; do
      case $cr_x in */.|*/..) continue;; esac
      if [ -z "${2#*/}" ]; then $3 "$cr_x"
      elif cr_enters "$cr_x"; then cr_find "$cr_x/" "${2#*/}" $3; fi
    done
  fi
}"""


def remove_old_data(disk: Disk, start: BootstrapSessionSpec) -> None:
    """Remove what a job would take for its own files, or for the outputs of earlier steps.

    Call this only before the container has got any files.
    """
    if disk.folder == "/" or not (old := _old_data(disk, start)):
        return
    if record.read(disk) is not None:  # The files may be those of a command.
        return
    folders = sorted((path for path in old if path.endswith("/")), reverse=True)
    lines = []
    for program, paths in ("rm -f", sorted(old.difference(folders))), ("rmdir", folders):
        for first in range(0, len(paths), PATHS_AT_ONCE):
            words = (quote(f"./{path}") for path in paths[first : first + PATHS_AT_ONCE])
            lines.append(" ".join([program, *words]))
    # `COPY` gives the files to root, whoever runs the command.
    for user in "", "0":
        disk.run("\n".join(lines), user=user)
        if not (old := _old_data(disk, start)):
            return
    if left := sorted(quoted(path) for path in old if not path.endswith("/")):
        text = "{}: its image has old data that cannot be removed: {}; list it in .dockerignore"
        logger.warning(text, start.logical_node_id, some(left, 3))


def _old_data(disk: Disk, start: BootstrapSessionSpec) -> set[str]:
    life = start.life or LifeSpec(0)
    job = start.boot.lifecycle or Lifecycle()
    old = set[str]()
    if (files := start.boot.matrix_files) and files.pattern:
        matches = _find(disk, files.pattern, "cr_own")
        old.update(path for path in matches if not path.startswith(f"{RESERVED}/"))
    for name, source in life.named_inputs.items():
        if job.row_files and name not in job.inputs and os.path.isdir(source):
            old.update(path for path in _find(disk, name, "cr_all") if path.startswith(f"{name}/"))
    if groups := {os.path.basename(folder).rpartition("-")[0] for folder in life.inputs}:
        of_steps = re.compile(rf"outputs/({'|'.join(map(re.escape, groups))})-\d+/")
        old.update(filter(of_steps.match, _find(disk, "outputs/*-[0-9]*", "cr_all")))
    return {path for path in old if not any(covers(glob, path) for glob in job.outputs)}


def _find(disk: Disk, pattern: str, action: str) -> list[str]:
    # Names prove nothing: a link in the image may lead to the working folder, or to a mount.
    tests = (f'[ "$1" -ef {quote(mount)} ]' for mount in disk.mounts())
    is_mount = f"cr_is_mount() {{ {' || '.join(['false', *tests])}; }}"
    search = f"cr_in_mount || cr_find ./ {quote('/'.join(parts_of(pattern)) + '/')} {action}"
    if (printed := disk.run(f"{_FIND}\n{is_mount}\n{search}")) is None:
        raise NoEngineAnswer("its shell has ended")
    return os.fsdecode(printed).split("\0")[:-1]


def unchanged_from_image(disk: Disk, paths: set[str]) -> set[str]:
    """Return those of the absolute `paths` that the container still has from its image."""
    mounts = tuple(f"{mount}/" for mount in disk.mounts())
    paths = {path for path in paths if not f"{path}/".startswith(mounts)}
    if not paths:
        return paths  # The engine would compare the whole image.
    changes = disk.engine.call(f"GET /containers/{disk.container['Id']}/changes") or ()
    return paths - {change["Path"] for change in changes}
