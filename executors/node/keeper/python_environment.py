"""Prepares the command that builds a node's Python environment, and puts that on the PATH."""

from __future__ import annotations

import os
import re
import shlex
import zlib
from contextlib import contextmanager, suppress

from cluster_reconciler.executors.node.environments.marker import is_environment
from cluster_reconciler.executors.node.keeper.command import (
    LACKS_A_DEPENDENCY,
    LACKS_A_PACKAGE,
    Shell,
)
from cluster_reconciler.executors.node.keeper.layer_record import LayerRecord
from cluster_reconciler.executors.node.keeper.logs import encoded, write_atomically
from cluster_reconciler.executors.node.keeper.mentions import (
    calls_uv,
    named_python_path,
    with_scripts,
)
from cluster_reconciler.executors.node.keeper.presence import TASK_PREFIX
from cluster_reconciler.executors.node.machine import (
    ENVIRONMENT_FILE,
    LAYER_FOLDER,
    NAMED_PYTHONPATH,
    SYNCED_FILE,
    activated,
    environment_of,
    launcher_of,
    layer_of,
    path_prelude,
    read_file,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Iterator

    from cluster_reconciler.executors.node.protocol import Environment, Spec

PYTHON_VARIABLE = "CLUSTER_RECONCILER_PYTHON"
BUILDER_FILE = "build-environment.py"
"""While this is in a node's folder, `gc --disk` removes no environment."""
_FILES = "requirements.packed"
_INSTALL = "install.json"
_STEERS_COMPILERS = (
    r"CC|CXX|(C|CPP|CXX|LD)FLAGS|CMAKE_ARGS|CUDA_HOME|FORCE_CUDA|TORCH_CUDA_ARCH_LIST"
)
_CHOOSES_PACKAGES = (
    rf"{PYTHON_VARIABLE}|(PIP|UV)_\w*(INDEX(_URL|_STRATEGY)?|FIND_LINKS|TORCH_BACKEND)"
)


def _digest(spec: Spec, *, with_settings: bool = True) -> str:
    """Return the digest of the files, and of the variables that decide what they install."""
    wanted = spec["environment"]
    names = {*wanted["variables"], *(wanted.get("settings", ()) if with_settings else ())}
    values = sorted(
        (name, re.sub(r"://[^\s/]*@", "://", value))  # A new token needs no new environment.
        for name, value in spec["env"].items()
        if name in names or re.fullmatch(_CHOOSES_PACKAGES, name)
    )
    return wanted["digest"] + (f"_{zlib.crc32(ascii(values).encode()):08x}" if values else "")


def _source_of_layer(spec: Spec) -> str:
    """Return a text that changes whenever the packages of `install` must be installed again."""
    folder = spec["folder"]
    code = read_file(os.path.join(folder, "code.name"))  # The record of `delivery.deliver`.
    work = os.path.realpath(os.path.join(folder, "work"))
    settings = sorted(one for one in spec["env"].items() if re.fullmatch(_STEERS_COMPILERS, one[0]))
    return ascii((code, work, zlib.crc32(ascii(settings).encode())))


def _machine_of(folder: str) -> str:
    """Return the folder of the reused machine that a task's folder lies in, or else `folder`."""
    machine, name = os.path.split(folder)
    return machine if name.startswith(TASK_PREFIX) else folder


def inherit(spec: Spec) -> None:
    """Give a task on a reused machine that machine's environment and layer.  Raises OSError."""
    folder = spec["folder"]
    machine = _machine_of(folder)
    if machine == folder:
        return
    if of_machine := environment_of(machine):
        write_atomically(os.path.join(folder, ENVIRONMENT_FILE), os.fsencode(of_machine))
    if by_setup := read_file(os.path.join(machine, SYNCED_FILE)):
        write_atomically(os.path.join(folder, SYNCED_FILE), by_setup)
    if "install" in spec["environment"]:
        with suppress(FileExistsError):
            os.symlink(f"../{LAYER_FOLDER}", os.path.join(folder, LAYER_FOLDER))


def _has_current_layer(spec: Spec) -> bool:
    folder = spec["folder"]
    return bool(layer_of(folder)) and LayerRecord(folder).source == _source_of_layer(spec)


def is_at_hand(spec: Spec) -> bool:
    """Return whether the node's setup has found the environment, and it is still there.

    With `install`, the layer must also be that of the node's present code.
    """
    found = environment_of(spec["folder"])
    if not found or spec.get("is_setup"):
        return False
    if "install" in spec["environment"] and not _has_current_layer(spec):
        return False
    may_be_container = len(spec.get("shell", ())) > 1
    if not may_be_container and not is_environment(found):
        return False  # Its Python is gone.
    name = os.path.basename(found)
    if os.path.exists(f"{found}/software.json"):
        return name.startswith(f"{_digest(spec)}-")
    # Release 0.6.0 has built it, so the builder must check it.  But a new private one would lack
    # what the setup has installed.
    has_old_key = name.startswith(f"{_digest(spec, with_settings=False)}-")
    return has_old_key and spec["environment"].get("is_private", False)


def forget_syncs(folder: str) -> None:
    """Have `uv run` use the environment again, since an edited setup may no longer sync."""
    with suppress(OSError):
        os.unlink(os.path.join(folder, SYNCED_FILE))


def code_of(spec: Spec, directory: str) -> str:
    """Return the text of the node's commands, and of the scripts that they name."""
    lines = [spec["command"], *spec["verify"]]
    if "setup" in spec:
        lines.append(spec["setup"]["command"])
    return with_scripts("\n".join(lines), directory)


def lacks_uv(spec: Spec, code: str) -> bool:
    """Return whether `code` calls uv, and the node's environment has none."""
    found = environment_of(spec["folder"])
    return bool(found) and not os.path.exists(f"{found}/bin/uv") and calls_uv(code)


def has_setup_ahead(spec: Spec) -> bool:
    """Return whether a `setup` of the user's follows the build."""
    if "setup" in spec:
        return spec["setup"]["command"] != "true"  # See `Lifecycle.setup_line`.
    return spec.get("is_setup", False) and spec["command"] != "true"


def prepare_build(spec: Spec, *, only_uv: bool = False) -> str:
    """Write the files of the build to the node's folder, and return its command line.

    Raises OSError.
    """
    wanted: Environment = spec["environment"]
    folder = spec["folder"]
    program, files = os.path.join(folder, BUILDER_FILE), os.path.join(folder, _FILES)
    write_atomically(program, wanted["program"].encode())
    write_atomically(files, wanted["files"].encode())
    flags = "conda,bring-uv," if only_uv else "conda,"
    if "install" in wanted:
        folder = _machine_of(folder)  # What one task installs serves the next.
        write_atomically(os.path.join(folder, _INSTALL), encoded(wanted["install"]))
        flags += "install," if spec.get("is_setup") else "install,again,"
    shared = wanted["state_dir"] or os.path.realpath(f"{folder}/../..")
    state_dir = folder if wanted.get("is_private") else shared
    python = os.path.expanduser(spec["env"].get(PYTHON_VARIABLE) or wanted["python"])
    home, result = os.path.join(state_dir, "environments"), os.path.join(folder, ENVIRONMENT_FILE)
    flags += "lends," if wanted["may_borrow"] else ""
    flags += "pip," if wanted.get("is_private") else ""
    flags += "".join(f"{name}," for name in wanted.get("settings", ()))
    if python != "python3" or PYTHON_VARIABLE in spec["env"]:
        flags += "chosen"
    words = [python, program, home, _digest(spec), files, wanted["name"], result, flags]
    secrets = spec["secrets"]
    words += (name for name, value in spec["env"].items() if any(s in value for s in secrets))
    if wanted.get("is_private"):
        words[:0] = "env", f"CLUSTER_RECONCILER_TOOLS={shared}/environments/tools"
    return shlex.join(words)


@contextmanager
def recording_layer(spec: Spec) -> Iterator[None]:
    """Record the layer that the block installs, as current unless it raises.  Raises OSError."""
    record = LayerRecord(spec["folder"])
    work = os.path.join(spec["folder"], "work")
    record.begin_build(work)
    source = ""
    try:
        yield
        source = _source_of_layer(spec)
    finally:
        record.end_build(work, source)
    inherit(spec)


def remove_layer(folder: str) -> None:
    """Remove a layer that the node's group no longer asks for.  Raises OSError."""
    if layer := layer_of(folder):
        import shutil  # noqa: PLC0415 - other keepers start without it

        record = LayerRecord(folder)
        record.outdate()
        record.remove_compiled(os.path.join(folder, "work"))
        shutil.rmtree(layer)


def remove_build(folder: str) -> None:
    """Remove the files of `prepare_build`, which may hold the password of an index."""
    for name in (BUILDER_FILE, _FILES):
        with suppress(OSError):
            os.unlink(os.path.join(folder, name))


def activate(shell: Shell, spec: Spec, code: str) -> None:
    """Put the node's environment first on the PATH of all later commands."""
    environment = environment_of(spec["folder"])
    shell.env = activated(shell.env, environment, spec["env"], layer_of(spec["folder"]))
    shell.env[NAMED_PYTHONPATH] = named_python_path(code)
    shell.launcher = launcher_of(environment)
    shell.prelude = path_prelude(shell.program, shell.env) if environment else ""
    shell.shared_environment = "" if spec["environment"].get("is_private") else environment
    shell.python_hint = LACKS_A_DEPENDENCY if layer_of(spec["folder"]) else LACKS_A_PACKAGE


def forget(folder: str) -> None:
    """Make `exec` stop using an environment that the node's group no longer asks for."""
    with suppress(OSError):
        os.unlink(os.path.join(folder, ENVIRONMENT_FILE))
