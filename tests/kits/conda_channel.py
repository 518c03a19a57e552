"""Makes a tiny conda channel, so that the real micromamba needs no network."""

import io
import json
import os
import shutil
import tarfile
from hashlib import sha256

import pytest

_MICROMAMBA = shutil.which("micromamba")
_FILES = {
    "bin/greet": '#!/bin/sh\necho "$OF_SCRIPT $OF_PACKAGE $OF_FILE"\n',
    "etc/conda/activate.d/greet.sh": (
        'echo noise; set -- other words; [[ -z $GIVE_UP ]] || exit 0\nexport OF_SCRIPT="script$N"\n'
    ),
    "etc/conda/env_vars.d/greet.json": '{"OF_PACKAGE": "package"}',
}
GREETING = "script package file\n"
"""What the program `greet` prints in an environment that is fully activated."""


def micromamba():
    """Return the path of micromamba, or skip the test."""
    if not _MICROMAMBA:
        give_up = pytest.fail if os.environ.get("REQUIRE_SERVICES") else pytest.skip
        give_up("micromamba is not on the PATH")
    return _MICROMAMBA


def publish(folder, version):
    """Add a release of `greet` to the project's channel."""
    index = {"name": "greet", "version": version, "build": "h0", "build_number": 0, "depends": []}
    index |= {"subdir": "noarch", "noarch": "generic"}
    info = {"info/index.json": json.dumps(index), "info/files": "\n".join(_FILES)}
    path = folder / f"channel/noarch/greet-{version}-h0.tar.bz2"
    path.parent.mkdir(parents=True, exist_ok=True)
    with tarfile.open(path, "w:bz2") as archive:
        for name, text in (_FILES | info).items():
            member = tarfile.TarInfo(name)
            member.size, member.mode = len(text), 0o755
            archive.addfile(member, io.BytesIO(text.encode()))
    index |= {"size": path.stat().st_size, "sha256": sha256(path.read_bytes()).hexdigest()}
    listing = path.with_name("repodata.json")
    earlier = json.loads(listing.read_text())["packages"] if listing.exists() else {}
    listing.write_text(json.dumps({"packages": earlier | {path.name: index}}))


def write_environment(folder, package="greet"):
    """Give the project a channel with `greet`, and an `environment.yml` without Python."""
    publish(folder, "1.0")
    (folder / "environment.yml").write_text(
        f"name: base\nchannels:\n- file://{folder}/channel\n- nodefaults\n"
        f"dependencies:\n- {package}\nvariables:\n  OF_FILE: file\nprefix: {folder}/elsewhere\n"
    )
