"""The builder's side of `install` with real backends.  It needs an index, gcc and conda-forge."""

import json
import os

import pytest

from tests.kits.conda_channel import micromamba
from tests.kits.layer_host import LayerHost
from tests.kits.node_python import node_python

pytestmark = [pytest.mark.process, pytest.mark.proof, pytest.mark.timeout(600)]

CODE = {"src/lab/__init__.py": "import six\ndef main(): print('new')"}
FROM_GIT = """[build-system]
requires = {}
build-backend = "{}"
[project]
name = "lab"
dynamic = ["version"]
dependencies = ["six"]
scripts.lab = "lab:main"
"""
SETUP_CFG = """[metadata]
name = lab
version = 1.2.dev3+gabc
[options]
install_requires = six
[options.entry_points]
console_scripts = lab = lab:main
"""
SETUP = "from setuptools import *\nsetup({})"
LAYOUTS = {
    "setuptools-scm": {
        "pyproject.toml": FROM_GIT.format(["setuptools", "setuptools-scm"], "setuptools.build_meta")
        + "[tool.setuptools_scm]"
    },
    "hatch-vcs": {
        "pyproject.toml": FROM_GIT.format(["hatchling", "hatch-vcs"], "hatchling.build")
        + '[tool.hatch.version]\nsource = "vcs"'
    },
    "setup.cfg": {"setup.cfg": SETUP_CFG, "setup.py": SETUP.format("")},
}
EXTENSION = """#include <Python.h>
static PyModuleDef module = {PyModuleDef_HEAD_INIT, "fast", "first"};
PyMODINIT_FUNC PyInit_fast(void) { return PyModule_Create(&module); }
"""
VERSION = "python -c 'import importlib.metadata as m; print(m.version(\"lab\"))'"
ONLY_PIP = {"PIP_PREFER_BINARY": "1"}
both_installers = pytest.mark.parametrize("settings", [{}, ONLY_PIP], ids=["uv", "pip"])


@pytest.fixture
def host(tmp_path):
    return LayerHost(tmp_path, os.environ, node_python())


@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_layout_is_installed_on_a_host_without_uv(host, layout):
    (host.folder / "image/bin/uv").unlink()
    host.env.pop("UV_SYSTEM_CERTS", None)
    host.write(CODE | LAYOUTS[layout])

    task = host.build(version="1.2.dev3+gabc")

    assert task.says(f"lab; {VERSION}; cat layer/lib/*/*/*/INSTALLER") == "new\n1.2.dev3+gabc\nuv"
    assert host.build(version="").environment == task.environment


@both_installers
def test_an_extension_is_compiled_again_in_the_same_folder_or_fails_with_its_error(host, settings):
    setup = SETUP.format("name='lab', ext_modules=[Extension('fast', ['fast.c'])]")
    host.write({"setup.py": setup, "fast.c": EXTENSION})
    task = host.build(**settings)

    (task.copy / "fast.c").write_text(EXTENSION.replace("first", "second"))
    assert task.build().says("python -c 'import fast; print(fast.__doc__)'") == "second"

    (task.copy / "fast.c").write_text("#include <absent.h>")
    assert task.build().error.startswith(
        "'.' cannot be installed: fast.c:1:10: fatal error: absent"
    )


@both_installers
def test_an_old_setup_py_may_import_pkg_resources_and_its_own_package(tmp_path, settings):
    host = LayerHost(tmp_path, os.environ)
    setup = SETUP.format("name='lab', packages=['lab'], install_requires=['idna']")
    host.write({"setup.py": f"import pkg_resources, lab\n{setup}", "lab/__init__.py": "import six"})

    task = host.build(files={"r.txt": "six==1.16.0"}, **settings)

    assert task.says("python -c 'import lab, idna; print(lab.six.__version__)'") == "1.16.0"


def test_conda_keeps_its_packages_and_gets_the_missing_ones(host):
    needs = "install_requires = six>=1.17; idna"
    host.write(CODE | LAYOUTS["setup.cfg"])
    host.write({"setup.cfg": SETUP_CFG.replace("install_requires = six", needs)})
    wanted = {"channels": ["conda-forge"], "dependencies": ["python=3.10", "six=1.16"]}
    files = {"environment.yml": json.dumps(wanted | {"pip": "", "variables": {}})}

    task = host.build(files=files, MAMBA_EXE=micromamba())

    assert task.says("lab; python -c 'import six, idna; print(six.__version__)'") == "new\n1.16.0"
    assert task.report["requested"] == ["conda:python", "conda:six", "idna"]
    assert len(host.environments()) == 1
