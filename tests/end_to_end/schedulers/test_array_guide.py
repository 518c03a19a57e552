"""Both replacements for an array in the guide on launch scripts also work as batch jobs."""

import pytest

from tests.kits.documents import blocks
from tests.kits.schedulers.alice import Alice

pytestmark = [pytest.mark.server, pytest.mark.proof, pytest.mark.timeout(400)]

GUIDE = "docs/guides/launch-scripts.md"
SLURM = {"hosts": 2}


@pytest.mark.parametrize(
    ("tasks", "variable", "folds"),
    [
        ("count = 4", "$CLUSTER_RECONCILER_INDEX", [0, 1, 2, 3]),
        ("matrix.SLURM_ARRAY_TASK_ID = [1, 2, 5]", "$SLURM_ARRAY_TASK_ID", [1, 2, 5]),
    ],
)
def test_each_batch_job_gets_its_own_number(running_slurm, tasks, variable, folds):
    [text] = [text for text in blocks(GUIDE, "toml") if text.startswith("# array.toml")]
    text = text.replace("count = 4", tasks).replace("$CLUSTER_RECONCILER_INDEX", variable)
    with Alice(running_slurm) as alice:
        alice.run("rm", "-rf", "outputs")  # The cases share her folder.
        (alice.folder / "train.py").write_text(blocks(GUIDE, "python")[0])
        alice.write(f'{text}provider = "cluster"')

        alice("up")

        found = [file.read_text() for file in sorted(alice.folder.glob("outputs/*/result.txt"))]
    assert found == [f"--fold {fold} --folds {len(folds)}\n" for fold in folds]
