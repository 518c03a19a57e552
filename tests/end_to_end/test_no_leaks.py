"""Made-up secrets in a project and in the shell are searched for on a rented machine, and in all
that the reconciler stores or sends.
"""

import json
import re
import subprocess

import pytest

from tests.kits.clouds.fake_vast import KEY
from tests.kits.clouds.vast_kit import project_at_vast
from tests.kits.webhook import webhook

pytestmark = pytest.mark.server

SECRET = re.compile(rf"made-up-secret-(\w+)|({re.escape(KEY)})")
BEGIN, END = (f"-----{word} OPENSSH PRIVATE KEY-----" for word in ("BEGIN", "END"))
UNTRACKED = {
    ".env": f"HF_TOKEN=made-up-secret-dotenv\nVAST_API_KEY={KEY}\n",
    "deploy.pem": f"{BEGIN}\n{'MadeUp' * 10}\nmade-up-secret-pem\n{END}\n",
    "upload-token": "made-up-secret-file\n",
}
SHELL = {"OPENAI_API_KEY": "made-up-secret-shell", "WANDB_API_KEY": "made-up-secret-named"}
TRACKED = {
    "app/.env": "DEMO_TOKEN=made-up-secret-tracked\n",
    "train.sh": """. app/.env
env
all="$HF_TOKEN $WANDB_API_KEY $DEMO_TOKEN"
echo "{\\"keys\\": \\"$all\\", \\"loss\\": 0.25}" > result.json
echo yes > /run/began
until test -e /run/go-on; do sleep 0.1; done
echo "Error: refused $all" >&2
exit 1
""",
}
GROUPS = """image = "pytorch/pytorch"
max_price = 0.60
copy = "."
command = "sh train.sh"
summary = "result.json"
restart = "never"
env.WANDB_API_KEY = "env:WANDB_API_KEY"
{}
[groups.upload]
provider = "process"
command = "echo $TOKEN"
restart = "never"
env.TOKEN = "file:upload-token"
"""
CORRECTION = 'copy_exclude = ["/.env", "deploy.pem", "upload-token"]\nenv_file = ".env"'
DISK = "grep -rahE -D skip 'secret|KEY' /root /home /tmp /run /var/lib /var/log /dev/shm /etc/env*"


def secrets_in(text):
    return {name or "cloud" for name, _ in SECRET.findall(text)}


def write_files(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text)


def test_a_rented_machine_gets_only_its_own_secrets_and_none_is_stored_or_sent(tmp_path):
    with project_at_vast(tmp_path, speed=20) as project, webhook() as hook:
        # Given secrets in a Git repository and in the shell
        write_files(project.folder, TRACKED)
        commit = "git init -q && git add . && git -c user.name=a -c user.email=a@b commit -qm a"
        subprocess.run(commit, shell=True, cwd=project.folder, env=project.env, check=True)
        write_files(project.folder, UNTRACKED)
        project.env |= SHELL
        top = f'notify = ["{hook.url}"]'

        # When `copy` would upload the untracked ones, then nothing is rented
        project.write(GROUPS.format(""), top)
        code, refusal = project.run("up")
        assert code == 2 and not project.fake.rentals, refusal
        assert all(word in refusal for word in (*UNTRACKED, "copy_exclude")), refusal

        # When the file is corrected, and its job prints all that it has
        project.write(GROUPS.format(CORRECTION), top)
        project.start("up", "-vvv", "--logs", "--log", "../up.log", "--trace", "../trace.jsonl")
        rentals = project.fake.rentals.values()
        started = lambda: [r.box for r in rentals if r.box and r.box.read("/run/began")]
        project.until(started, "the job runs")
        [box] = started()

        # Then the machine has only what its group was given
        given = {"dotenv", "named", "tracked"}
        assert secrets_in(box.run(f"{DISK}; cat /proc/[0-9]*/environ", check=False)) == given
        assert not secrets_in(box.run("cat /proc/[0-9]*/cmdline", check=False))
        box.run("touch /run/go-on")
        project.until(lambda: project.process.poll() is not None, "the run ends")

        # And apart from the user's files and the job's own output, no secret is stored or sent
        texts = {"webhook": json.dumps(hook.got), "logs": project.run("logs", "worker-0")[1]}
        assert all("refused *** *** ***" in text for text in texts.values()), texts
        texts |= {"refusal": refusal, "cloud": json.dumps(project.fake.requests)}
        texts |= {verb: project.run(verb, "--json")[1] for verb in ("status", "results", "plan")}
        for path in tmp_path.rglob("*"):
            if path.is_file() and not path.is_relative_to(tmp_path / "rack"):
                texts[str(path.relative_to(tmp_path))] = path.read_text(errors="replace")
        own = *UNTRACKED, "app/.env", "outputs/worker-0/result.json"
        assert {"up.log", "trace.jsonl"} <= texts.keys() and "0.25" in texts["results"]
        assert {place for place, text in texts.items() if secrets_in(text)} == {
            f"project/{name}" for name in own
        }


def test_a_restart_does_not_upload_a_secret_that_was_saved_after_the_start(tmp_path):
    service = 'image = "pytorch/pytorch"\nmax_price = 0.60\ncopy = "."\ncommand = "sleep 300"\n'
    with project_at_vast(tmp_path, speed=20) as project:
        project.write(service, "")
        assert project.run("up", "-d", "--yes")[0] == 0
        write_files(project.folder, {".env": UNTRACKED[".env"]})

        # An exclusion counts only once it is applied
        for keys in "", 'copy_exclude = ["/.env"]\n':
            project.write(service + keys, "")
            code, said = project.run("restart", "worker")
            assert code == 2 and '".env" sets' in said, said

        for words in ("apply", "--yes"), ("restart", "worker"), ("down",):
            code, said = project.run(*words)
            assert code == 0, said
