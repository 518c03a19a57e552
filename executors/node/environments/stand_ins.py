"""Makes placeholder wheels for the packages of `install` while dependencies are resolved.

A plug-in may require the project itself, whose name may be a stranger's in the index.
"""

from __future__ import annotations

import shutil
from collections.abc import Container, Iterator
from contextlib import contextmanager
from pathlib import Path
from zipfile import ZipFile

from cluster_reconciler.executors.node.environments.declared import DeclaredPackages
from cluster_reconciler.executors.node.environments.limits import names_in_conflict
from cluster_reconciler.executors.node.environments.marker import BuildFailed

_MARK = "own-packages"


@contextmanager
def placeholder_wheels(
    environment: str, declared: DeclaredPackages, skipped: Container[str]
) -> Iterator[str]:
    """Create empty wheels that represent the user's own packages while dependencies are installed.

    Yield the requirement lines for those wheels, and uninstall the wheels after the block.
    """
    versions = {name: version for name, version in declared.versions if name not in skipped}
    try:
        yield "".join(
            f"./{_write_empty_wheel(name, version)}\n" for name, version in versions.items()
        )
    except BuildFailed as error:
        names = sorted(names_in_conflict(str(error)).intersection(versions))
        notes = (f"; the {name} of `install` has the version {versions[name]}" for name in names)
        raise BuildFailed(f"{error}{''.join(notes)}") from None
    finally:
        marks = Path(environment).glob(f"lib/*/site-packages/*.dist-info/{_MARK}")
        for metadata in {mark.parent.resolve() for mark in marks}:
            shutil.rmtree(metadata)


def _write_empty_wheel(name: str, version: str) -> Path:
    stem = f"{name.replace('-', '_')}-{version.replace('-', '_')}"
    files = {
        "METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n",
        "WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        _MARK: "",
    }
    files["RECORD"] = "".join(f"{stem}.dist-info/{file},,\n" for file in (*files, "RECORD"))
    path = Path(_MARK, f"{stem}-py3-none-any.whl")
    path.parent.mkdir(exist_ok=True)
    with ZipFile(path, "w") as archive:
        for file, text in files.items():
            archive.writestr(f"{stem}.dist-info/{file}", text)
    return path
