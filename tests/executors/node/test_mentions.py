"""A keeper sees what a command and its scripts say about uv and PYTHONPATH."""

import pytest

from cluster_reconciler.executors.node.keeper import mentions


@pytest.mark.parametrize(
    ("command", "calls"),
    [("uvx ruff", True), ("cd sub && ./job", True), ("make", True), ("python mesh.py", False)],
)
def test_a_call_of_uv_is_found_in_the_scripts_that_a_command_names(tmp_path, command, calls):
    (tmp_path / "sub").mkdir()
    (tmp_path / "sub/job").write_text("sh inner.sh; ./job")
    (tmp_path / "sub/inner.sh").write_text("uv -q sync")
    (tmp_path / "Makefile").write_text("all:\n\tuv run mesh.py")
    (tmp_path / "mesh.py").write_text("# uv run mesh.py\nuv = uv - 1")

    assert mentions.calls_uv(mentions.with_referenced_scripts(command, str(tmp_path))) == calls


@pytest.mark.parametrize("rest", ["", ":$PYTHONPATH", "${PYTHONPATH:+:${PYTHONPATH}}"])
def test_the_logins_folders_do_not_count_as_named(rest):
    named = mentions.pythonpath_set_in_script(f'export PYTHONPATH="$HOME/a b{rest}"; python')

    assert named.strip(":") == "$HOME/a b"
