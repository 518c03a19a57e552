"""Writes a small research project whose own backend builds it quickly, and without an index.

Like a compiler, the backend turns `speed.c` into `speed.so`, but only if that is missing.  Like
setuptools-scm, it rewrites the copied `_version.py`.  Each build adds a line to `~/builds`.
"""

import json

from tests.kits.wheels import wheel

_BACKEND = """
import json, zipfile
from pathlib import Path

def build_editable(wheel_directory, config_settings=None, metadata_directory=None):
    declared = json.loads(Path("declared.json").read_text())
    source = Path("src/lab/speed.c").read_text()
    if source == "broken":
        raise RuntimeError("speed.c lacks a semicolon in its first line")
    if not Path("src/lab/speed.so").exists():
        Path("src/lab/speed.so").write_text(source)
    Path("src/lab/_version.py").write_text("VERSION = 'built'")
    Path("build").mkdir(exist_ok=True)
    Path("build/log").write_text(source)
    with open(Path.home() / "builds", "a") as builds:
        print(source, file=builds)
    needs = "".join(f"Requires-Dist: {need}\\n" for need in declared["needs"])
    info, name = "lab-1.dist-info", "lab-1-py3-none-any.whl"
    with zipfile.ZipFile(Path(wheel_directory, name), "w") as made:
        made.writestr("lab.pth", str(Path("src").resolve()))
        made.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\\nName: lab\\nVersion: 1\\n{needs}")
        made.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\\nRoot-Is-Purelib: true\\n")
        made.writestr(f"{info}/entry_points.txt", "[console_scripts]\\nlab-train = lab:main\\n")
        made.writestr(f"{info}/RECORD", "".join(f"{one},,\\n" for one in made.namelist()))
    return name
"""
_PROJECT = """
[build-system]
requires = []
build-backend = "backend"
backend-path = ["."]
[project]
name = "lab"
version = "1"
dynamic = ["dependencies"]
[project.scripts]
lab-train = "lab:main"
"""
_CODE = """
import sys, tiny
from pathlib import Path
from lab._version import VERSION

def main():
    compiled = Path(__file__).with_name("speed.so").read_text()
    assert (compiled, VERSION) == ({word!r}, "built"), "the build is stale"
    assert Path("src/lab/__init__.py").samefile(__file__), "it is another node's copy"
    print(compiled, tiny.VERSION, *sys.argv[1:])
    if "--epochs" in sys.argv:
        Path("model.pt").write_text(compiled + " " + tiny.VERSION)
"""
TRAIN = "lab-train --epochs 3"


def write_lab(folder, word="first", needs=("tiny==1.0",)):
    """Write or edit the project.  `TRAIN` puts `word` and the version of tiny into `model.pt`."""
    (folder / "src/lab").mkdir(parents=True, exist_ok=True)
    files = {
        "pyproject.toml": _PROJECT,
        "backend.py": _BACKEND,
        "declared.json": json.dumps({"needs": needs}),
        "src/lab/__init__.py": _CODE.format(word=word),
        "src/lab/_version.py": "VERSION = 'of the repository'",
        "src/lab/speed.c": word,
    }
    for name, text in files.items():
        (folder / name).write_text(text)


def write_wheels(folder):
    wheel(folder, "tiny", "1.0")
    wheel(folder, "tiny", "2.0")
    wheel(folder, "tiny_helper")


def offline(wheels):
    """Return the keys of a group whose uv finds packages only in the node's folder `wheels`."""
    return f"env.UV_OFFLINE = '1'\nenv.UV_FIND_LINKS = '{wheels}'\n"


def models(folder):
    return [file.read_text() for file in sorted(folder.glob("outputs/*/model.pt"))]


def builds(home, word):
    """Return how often the project with this word has been built."""
    return (home / "builds").read_text().split().count(word)
