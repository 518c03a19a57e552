"""What becomes of the secrets in the shell that submits a Slurm job."""

import json

import pytest

from tests.kits.schedulers.slurm_kit import project
from tests.kits.webhook import webhook

__all__ = ["project"]

pytestmark = pytest.mark.server

KEY = "made-up-key-of-the-shell"
CLOUD = '[providers.vast]\nimage = "a"\napi_key = "env:RENTAL"\nurl = "http://127.0.0.1:9"\n'
SCRIPT = """echo "{\\"key\\": \\"$OPENAI_API_KEY\\", \\"loss\\": 0.25}" > result.json
echo "Error: refused $OPENAI_API_KEY" >&2
exit 1
"""


@pytest.mark.parametrize("top", ["", 'unattended = "10m"'], ids=["by itself", "by the reconciler"])
def test_an_inherited_key_that_a_job_prints_is_masked_everywhere(project, top):
    (code := project.folder / "code").mkdir()
    (code / "job.sh").write_text(SCRIPT)
    job = 'copy = "code"\ncommand = "sh job.sh"\nsummary = "result.json"\nrestart = "never"'
    with webhook() as hook:
        project.write(job, top=f'{top}\nnotify = ["{hook.url}"]')

        flags = "--logs", "--log", "up.log", "--trace", "trace.jsonl"
        said = project.run("up", *flags, code=None, OPENAI_API_KEY=KEY)

    texts = {"up": said, "webhook": json.dumps(hook.got), "logs": project.run("logs", "w-0")}
    assert all("refused ***" in text for text in texts.values()), texts
    files = (path for path in project.folder.rglob("*") if path.is_file())
    with_key = {path.name for path in files if KEY.encode() in path.read_bytes()}
    assert with_key == {"result.json"} and KEY not in str(texts)
    assert (project.folder / "up.log").stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize(
    ("top", "keys", "seen"),
    [
        ("", "", "1/2/3"),
        (CLOUD, "", "//3"),
        (CLOUD, 'env.VAST_API_KEY = "env:VAST_API_KEY"', "1//3"),
    ],
    ids=["no cloud", "a cloud", "named in env"],
)
def test_a_job_inherits_no_key_of_the_files_clouds(project, top, keys, seen):
    project.before("sbatch", "env >> sbatch.env")
    command = "echo $VAST_API_KEY/$RENTAL/$AWS_SECRET_ACCESS_KEY > seen"
    project.write(f'command = "{command}"\noutputs = ["seen"]\n{keys}', top=top)

    project.run("up", VAST_API_KEY="1", RENTAL="2", AWS_SECRET_ACCESS_KEY="3")

    assert (project.folder / "outputs/w-0/seen").read_text() == f"{seen}\n"
    assert ("RENTAL=2" in (project.folder / "sbatch.env").read_text()) == (not top)
