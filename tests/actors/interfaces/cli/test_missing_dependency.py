"""An editable install has got new code, but not the libraries that this needs."""

import sys

import pytest

from cluster_reconciler import Group, ShapeFileError
from cluster_reconciler.actors.interfaces.cli.main import main


def test_a_lock_cannot_be_checked_without_packaging(tmp_path, monkeypatch):
    for name in "pyproject.toml", "uv.lock":
        (tmp_path / name).touch()
    monkeypatch.delitem(
        sys.modules, "cluster_reconciler.actors.runs.shape_files.checks.uv_lock", False
    )
    monkeypatch.setitem(sys.modules, "packaging.markers", None)

    with pytest.raises(
        ShapeFileError, match=r"lacks the module packaging.*install cluster-reconciler again"
    ):
        Group("w", command="true", requirements=tmp_path / "pyproject.toml")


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
