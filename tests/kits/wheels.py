"""Makes tiny wheels, so that real installers need no index."""

import os
import shutil
import sys
import zipfile

UV = shutil.which("uv", path=f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}")
OFFLINE = "--no-index\n--find-links wheels\n"


def wheel(folder, name, version="1.0", *, needs=(), code=""):
    """Write a wheel whose module has `VERSION`, and whose program `NAME` prints that."""
    folder.mkdir(parents=True, exist_ok=True)
    path, info = folder / f"{name}-{version}-py3-none-any.whl", f"{name}-{version}.dist-info"
    requires = "".join(f"Requires-Dist: {need}\n" for need in needs)
    files = {
        f"{name}.py": f"VERSION = {version!r}\ndef main(): print({name!r}, VERSION)\n{code}",
        f"{info}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n{requires}",
        f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        f"{info}/entry_points.txt": f"[console_scripts]\n{name} = {name}:main\n",
    }
    files[f"{info}/RECORD"] = "".join(f"{file},,\n" for file in (*files, f"{info}/RECORD"))
    with zipfile.ZipFile(path, "w") as archive:
        for file, text in files.items():
            archive.writestr(zipfile.ZipInfo(file), text)
    return path


def write_requirements(folder, version="1.0"):
    """Give the project a `requirements.txt` that installs `tiny` from its folder `wheels`."""
    wheel(folder / "wheels", "tiny", "1.0")
    wheel(folder / "wheels", "tiny", "2.0")
    (folder / "requirements.txt").write_text(f"{OFFLINE}tiny=={version}\n")
