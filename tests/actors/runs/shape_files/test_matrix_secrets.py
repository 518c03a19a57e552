"""A secret among the values of a `matrix` is pointed out before any record has it."""

import pytest

from cluster_reconciler.actors.runs.shape_files.shape_file import load


@pytest.mark.parametrize(
    ("matrix", "is_secret"),
    [
        ('x = ["a", "from-env"]', True),
        ('x = ["/get/from-file"]', True),
        ('api_key = ["hunter2"]', True),
        ('x = ["https://me:hunter2@example.org/"]', True),
        (f'key = ["{"a1" * 20}"]', True),
        (f'x = ["wandb login {"a1" * 20}"]', True),
        (f'commit = ["{"a1" * 20}"]', False),
        ('tokenizer = ["gpt2"]', False),
        ('x = ["1e-3", "plain"]', False),
    ],
)
def test_a_secret_in_a_matrix_gets_a_notice_that_does_not_quote_it(
    tmp_path, monkeypatch, matrix, is_secret
):
    monkeypatch.setenv("MINE", "from-env")
    (tmp_path / ".env").write_text("HF_TOKEN=from-file\nMODE=plain")
    (tmp_path / "cluster.toml").write_text(
        "[groups.t]\ncommand = 'true'\nrestart = 'never'\nenv.A = 'env:MINE'\n"
        f"env_file = '.env'\nmatrix.{matrix}"
    )

    loading = load(str(tmp_path / "cluster.toml"))

    said = str(loading.cautions)
    assert loading.loaded and ("never masked" in said) is is_secret
    assert "from-" not in said and "hunter2" not in said
