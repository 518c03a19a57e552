"""Creating the provider of a plug-in."""

from tests.kits.cli.shape_file_kit import read

PLUG_IN = """
from typing import TYPE_CHECKING
from cluster_reconciler.executors import MemoryProvider

if TYPE_CHECKING:
    from datetime import timedelta

def make(unattended: timedelta):
    return MemoryProvider()
"""


def test_a_plug_in_may_annotate_with_names_that_it_imports_only_for_type_checking(
    tmp_path, monkeypatch
):
    (tmp_path / "annotated_kind.py").write_text(PLUG_IN)
    monkeypatch.syspath_prepend(tmp_path)
    text = '[providers.p]\nkind = "annotated_kind:make"\n[groups.w]\nprovider = "p"\ncommand = "x"'

    [provider] = read(text, "toml").loaded.make_providers()

    assert provider.kind == "p"
