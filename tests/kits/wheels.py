"""Makes tiny wheels, so that real installers need no index."""

import os
import shutil
import sys
import threading
import zipfile
from contextlib import contextmanager
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler

UV = shutil.which("uv", path=f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}")
OFFLINE = "--no-index\n--find-links wheels\n"


def wheel(folder, name, version="1.0", *, needs=(), code="", python=">=3"):
    """Write a wheel whose module has `VERSION`, and whose program `NAME` prints that."""
    folder.mkdir(parents=True, exist_ok=True)
    path, info = folder / f"{name}-{version}-py3-none-any.whl", f"{name}-{version}.dist-info"
    requires = "".join(f"Requires-Dist: {need}\n" for need in needs)
    requires += f"Requires-Python: {python}\n"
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


@contextmanager
def index_of(folder):
    """Serve `folder` on loopback and yield its URL.  An index has a subfolder for each package."""
    handler = partial(SimpleHTTPRequestHandler, directory=folder)
    with HTTPServer(("127.0.0.1", 0), handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=[0.01])
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()


def write_requirements(folder, version="1.0"):
    """Give the project a `requirements.txt` that installs `tiny` from its folder `wheels`."""
    wheel(folder / "wheels", "tiny", "1.0")
    wheel(folder / "wheels", "tiny", "2.0")
    (folder / "requirements.txt").write_text(f"{OFFLINE}tiny=={version}\n")
