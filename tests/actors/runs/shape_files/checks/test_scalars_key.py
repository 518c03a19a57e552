"""The checks of `scalars` in a shape file."""

import pytest

from cluster_reconciler.actors.runs.shape_files.shape_file import load

JOB = 'restart = "never"\n'


def loading(folder, keys):
    (folder / "cluster.toml").write_text(f'[groups.t]\ncommand = "true"\n{keys}')
    return load(str(folder / "cluster.toml"))


@pytest.mark.parametrize(
    ("keys", "advice"),
    [
        (JOB + "scalars.loss = 'loss (\\d+)'", "write {} once"),
        (JOB + 'scalars.step = "{}/{}"', "write {} once"),
        (JOB + 'scalars.loss = "loss\\n{}"', "one line"),
        (JOB + 'scalars = ["loss"]', "such as scalars ="),
        ('scalars.loss = "loss {}"\nrestart = "always"', "this group is not a job"),
    ],
)
def test_unusable_scalars_are_refused_with_advice(tmp_path, keys, advice):
    [fault] = loading(tmp_path, keys).faults

    assert advice in str(fault)


def test_a_name_may_have_dots_or_sound_like_a_secret(tmp_path):
    found = loading(tmp_path, JOB + 'scalars = { val.loss = "loss {}", token = "token={}" }')

    assert [*found.loaded.shape.groups[0].boot.lifecycle.scalars] == ["val.loss", "token"]
    assert not found.cautions


def test_a_plug_in_keeps_its_own_key_called_scalars(tmp_path):
    keys = 'provider = "p"\nshape.options.scalars = "x"\n[providers.p]\nkind = "a:B"\nscalars = 3'

    loaded = loading(tmp_path, keys).loaded

    assert loaded.providers["p"].arguments == {"scalars": 3}
    assert loaded.shape.groups[0].shape.options == {"scalars": "x"}
