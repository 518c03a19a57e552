"""The builder's side of `install` with real backends.  It needs an index, gcc and conda-forge."""

import json
import os
import shutil
import subprocess
import sys
import time

import pytest

from tests.kits.conda_channel import micromamba
from tests.kits.layer_host import LayerHost, offer_quick_backend
from tests.kits.node_python import node_python
from tests.kits.wheels import UV

pytestmark = [pytest.mark.server, pytest.mark.timeout(600)]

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


def test_an_extension_with_a_version_from_git_replaces_a_copied_one_that_seems_newer(host):
    setup = SETUP.format("ext_modules=[Extension('fast', ['fast.c'], py_limited_api=True)]")
    host.write(CODE | LAYOUTS["setuptools-scm"] | {"setup.py": setup, "fast.c": EXTENSION})
    host.write({"src/fast.abi3.so": "compiled on the laptop"})
    tomorrow = time.time() + 86400
    os.utime(host.project / "src/fast.abi3.so", (tomorrow, tomorrow))
    host.env["PIP_CONFIG_FILE"] = os.devnull  # With settings, the slower pip would be chosen.
    host.env.pop("PIP_FIND_LINKS", None)

    task = host.build(version="1.2.dev3+gabc")

    assert task.says("python -c 'import fast; print(fast.__doc__)'") == "first"
    assert task.says(VERSION) == "1.2.dev3+gabc"


def test_an_old_uv_does_not_reuse_the_build_of_earlier_code(host):
    old = host.folder / "old"
    words = UV, "pip", "install", "--python", sys.executable, "--target", old, "uv==0.5.31"
    subprocess.run(words, check=True)
    host.env["PATH"] = f"{old}/bin:{host.env['PATH']}"
    host.env["PIP_CONFIG_FILE"] = os.devnull
    offer_quick_backend(host.folder)
    host.package()
    task = host.build(UV_OFFLINE="1", UV_FIND_LINKS=f"{host.folder}/quick")
    assert task.says("lab; cat layer/lib/*/*/*/INSTALLER") == "new\nuv"

    (task.copy / "about.py").write_text("raise OSError('it is built again')")

    assert "it is built again" in task.build().error


@pytest.mark.proof
@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_layout_is_installed_on_a_host_without_uv(host, layout):
    (host.folder / "image/bin/uv").unlink()
    host.env.pop("UV_SYSTEM_CERTS", None)
    host.write(CODE | LAYOUTS[layout])

    task = host.build(version="1.2.dev3+gabc")

    assert task.says(f"lab; {VERSION}; cat layer/lib/*/*/*/INSTALLER") == "new\n1.2.dev3+gabc\nuv"
    assert host.build(version="").environment == task.environment


@pytest.mark.proof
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


@pytest.mark.proof
@both_installers
def test_an_old_setup_py_may_import_pkg_resources_and_its_own_package(tmp_path, settings):
    host = LayerHost(tmp_path, os.environ)
    setup = SETUP.format("name='lab', packages=['lab'], install_requires=['idna']")
    host.write({"setup.py": f"import pkg_resources, lab\n{setup}", "lab/__init__.py": "import six"})

    task = host.build(files={"r.txt": "six==1.16.0"}, **settings)

    assert task.says("python -c 'import lab, idna; print(lab.six.__version__)'") == "1.16.0"


@pytest.mark.proof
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


REBUILDING = {
    "meson-python": {
        "pyproject.toml": FROM_GIT.format(["meson-python"], "mesonpy"),
        # The target of `vcs_tag` is always out of date, so each import runs meson too.
        "meson.build": """project('lab', 'c', version: '1')
py = import('python').find_installation(pure: false)
vcs_tag(input: 'fast.c', output: 'tagged.c')
py.extension_module('fast', 'fast.c', subdir: 'lab', install: true)
py.install_sources('lab/__init__.py', subdir: 'lab')
""",
    },
    "scikit-build-core": {
        "pyproject.toml": FROM_GIT.format(["scikit-build-core"], "scikit_build_core.build").replace(
            'dynamic = ["version"]', 'version = "1"'
        )
        + '[tool.scikit-build]\nbuild-dir = "build"\neditable = { rebuild = true, verbose = false }',
        "CMakeLists.txt": """cmake_minimum_required(VERSION 3.18)
project(lab C)
find_package(Python COMPONENTS Interpreter Development.Module REQUIRED)
python_add_library(fast MODULE fast.c WITH_SOABI)
install(TARGETS fast DESTINATION lab)
""",
    },
}


@pytest.mark.parametrize(
    ("backend", "settings"),
    [
        pytest.param("meson-python", {}, id="meson-uv"),
        pytest.param("meson-python", ONLY_PIP, id="meson-pip", marks=pytest.mark.proof),
        pytest.param("scikit-build-core", {}, id="cmake-uv", marks=pytest.mark.proof),
    ],
)
def test_a_package_that_rebuilds_on_import_keeps_its_build_tools(host, backend, settings):
    # given a host with a compiler but no build system, and a package beside the script
    programs = host.folder / "image/bin"
    for name in "sh", "cc", "gcc", "as", "ld", "ar", "uname":
        (programs / name).symlink_to(shutil.which(name))
    host.env |= {"PATH": str(programs), "CC": "gcc", "PIP_CONFIG_FILE": os.devnull}
    host.env.pop("PIP_FIND_LINKS", None)
    script = "from lab import fast; print(fast.__doc__)"
    host.write(REBUILDING[backend] | {"lab/__init__.py": "", "fast.c": EXTENSION, "t.py": script})

    task = host.build(**settings)

    assert task.says("python 'the copy/t.py'") == "first"
    assert "No module named" in task.says("python -c 'import packaging' 2>&1 || :")
