"""Short valid shapes to break, and what is told about a broken one."""

import tempfile
from pathlib import Path

from cluster_reconciler.actors.runs.shape_files.shape_file import load

GROUP = 'group_id = "w"\nrole = "r"\ncount = 1\nprovider = "process"\n'
TOML = f"run_id = 1\n[[groups]]\n{GROUP}"
YAML = "run_id: 1\ngroups:\n- {group_id: w, role: r, count: 1, provider: process}\n"


def read(text, suffix="toml"):
    """What loading a file with this text gives."""
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, f"shape.{suffix}")
        file.write_text(text)
        return load(str(file))


def told(text, suffix="toml"):
    """Each fault as a person reads it, without the name of the file."""
    loading = read(text, suffix)
    assert (loading.loaded is None) == bool(loading.faults)
    return [str(fault).removeprefix(f"{loading.file}:").lstrip() for fault in loading.faults]


def places(text, suffix="toml"):
    """Line and path of each fault, in order; a fault of syntax without a path has its words."""
    return sorted(
        f"{each.line}: {each.path or each.expected}" for each in read(text, suffix).faults
    )


def unknown(place, key, meant):
    return f'{place}: expected a known key, found "{key}" (did you mean "{meant}"?)'
