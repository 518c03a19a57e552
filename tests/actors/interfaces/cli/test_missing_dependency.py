"""An extra is not installed, or an editable install has got new code but not its libraries."""

import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from cluster_reconciler.actors.interfaces.cli.main import main
from tests.kits.control.fixtures import user
from tests.kits.waiting import DEADLINE_S

__all__ = ["user"]

COMMAND = "from cluster_reconciler.actors.interfaces.cli.main import main; exit(main({!r}.split()))"
LIBRARY = "from cluster_reconciler import *; {}"
INSTALL = f"uv pip install --python {shlex.quote(sys.executable)}"
LACKS = "lacks the module {}.*install cluster-reconciler again"


@pytest.mark.process
@pytest.mark.real_start
@pytest.mark.parametrize(
    ("module", "program", "code", "message"),
    [
        ("shtab", COMMAND.format("--completion bash"), 2, re.escape(f"`{INSTALL} shtab`")),
        ("aiohttp", COMMAND.format("dashboard"), 2, r"the extra \[dashboard\]"),
        ("prometheus_client", COMMAND.format("up --metrics 0"), 2, r"the extra \[metrics\]"),
        ("httpx", LIBRARY.format("VastProvider()"), 1, r"the extra \[vast\]"),
        ("cloudpickle", LIBRARY.format("ClusterExecutor()"), 1, "the extra `functions`"),
        ("yaml", COMMAND.format("validate cluster.yaml"), 1, LACKS.format("yaml")),
        (
            "packaging.markers",
            LIBRARY.format("Group('w', command='true', requirements='pyproject.toml')"),
            1,
            "ShapeFileError.*" + LACKS.format("packaging"),
        ),
    ],
    ids=["shtab", "aiohttp", "prometheus", "httpx", "cloudpickle", "yaml", "packaging"],
)
def test_a_missing_library_is_named_with_the_way_to_install_it(
    user, module, program, code, message
):
    # given a new Python without pip, as under `uv tool`, in which no lazy import is resolved yet
    for name in "pyproject.toml", "uv.lock":
        Path(name).touch()
    Path("cluster.toml").write_text('[groups.w]\ncommand = "true"\n')
    Path("cluster.yaml").write_text("groups: {w: {command: 'true'}}\n")
    without = f"import sys; sys.modules.update({{{module!r}: None, 'pip': None}})"

    # when
    done = subprocess.run(
        [sys.executable, "-c", f"{without}\n{program}"],
        capture_output=True,
        text=True,
        check=False,
        timeout=DEADLINE_S,
    )

    # then
    assert done.returncode == code, done.stderr
    assert re.search(message, done.stderr), done.stderr


@pytest.mark.parametrize(
    ("module", "text"),
    [
        ("yaml", "install cluster-reconciler again"),
        ("rich.table", "install cluster-reconciler again"),
        ("typo", "internal error"),
    ],
)
def test_a_missing_dependency_is_no_internal_error(module, text, capsys):
    def subcommand(*_):
        raise ModuleNotFoundError(name=module)

    assert main(["schema"], choose=lambda _: subcommand) == 1
    assert text in capsys.readouterr().err
