"""Untracked files with secrets are a hazard if a rented machine would get them."""

import subprocess
import threading

import pytest

from cluster_reconciler.actors.runs.manager.changes.file_edits import ShapeFileCheck
from cluster_reconciler.actors.runs.shape_files.checks.secret_search import SecretFinder
from cluster_reconciler.actors.runs.shape_files.shape_file import load
from cluster_reconciler.executors.kinds.hazards import HazardName
from cluster_reconciler.executors.redaction import secret_files
from tests.kits.file_trees import write
from tests.kits.hazards import hazards_of

VALUE = "made-up-value-1"
TOKEN = f"HF_TOKEN={VALUE}\n"
BODY = "MadeUp" * 10
KEY = f"-----BEGIN OPENSSH PRIVATE KEY-----\n{BODY}\n-----END OPENSSH PRIVATE KEY-----\n"
JOB = '[groups.t]\ncommand = "true"\nrestart = "never"\n'
RENTED = f'{JOB}provider = "vast"\nimage = "python"\ngpu = "RTX 4090"\nmax_price = 1\n'
COPIED = f'{RENTED}copy = "."\n'
SERVICE = (
    'providers.c.kind = "os:Cloud"\n[groups.s]\ncommand = "true"\nprovider = "c"\ncopy = "."\n'
)


def hazards(folder, files, text=COPIED):
    write(folder, {"train.py": "", "cluster.toml": text} | files)
    found = hazards_of(folder / "cluster.toml")
    assert {name for name, _ in found} <= {HazardName.EXPOSED_SECRET}
    return " ".join(text for _, text in found)


def test_a_secret_in_dot_env_is_a_hazard_that_gives_the_correction_and_no_value(tmp_path):
    assert hazards(tmp_path, {".env": f"LR=0.1\n{TOKEN}"}) == (
        'secrets would be uploaded to the rented machines of vast: ".env" sets HF_TOKEN; '
        'send the variables of ".env" with env_file, or, if the command needs none of its '
        'variables, add "/.env" to copy_exclude'
    )


def test_a_dot_env_and_a_key_each_get_their_own_correction(tmp_path):
    said = hazards(tmp_path, {".env": TOKEN, "id_rsa": KEY})

    assert said.index('".env" with env_file') < said.index('add "/id_rsa" to copy_exclude')


@pytest.mark.parametrize(
    ("file", "content"),
    [
        (".env.local", f'export OPENAI_API_KEY="{VALUE}"\r\n'),
        ("app/prod.env", f"not a variable\nDB_URL=postgres://me:{VALUE}@db/x"),
        (".envrc", TOKEN),
        ("deploy/id_ed25519", KEY),
        ("deploy_key", KEY),
        ("lab.pem", KEY),
        ("project-0123456789ab.json", f'{{"private_key": {KEY!r}}}'),
        (".netrc", f"machine example.org login me password {VALUE}"),
        (".aws/credentials", f"[default]\naws_secret_access_key = {VALUE}"),
        (".git-credentials", f"https://me:{VALUE}@example.org"),
        ("kaggle.json", f'{{"username":"me","key":"{VALUE}"}}'),
    ],
    ids=lambda value: value.partition("\n")[0][:20],
)
def test_a_file_with_a_key_or_credentials_is_a_hazard(tmp_path, file, content):
    text = hazards(tmp_path, {file: content})

    assert f'"{file}"' in text and VALUE not in text and BODY not in text


@pytest.mark.parametrize(
    ("file", "content"),
    [
        (".env", "LR=0.1\nMAX_TOKENS=4096\nTOKENIZER=gpt2\nTOKENIZERS_PARALLELISM=false"),
        (".env", f"HF_TOKEN=\nAPI_KEY=your-key-here\nA_TOKEN=${{B}}\nSECRET=<secret>\n# {TOKEN}"),
        (".env", "GOOGLE_APPLICATION_CREDENTIALS=/etc/key.json\nTOKEN_FILE=token"),
        (".env", "DATA_MD5=9e107d9d372bb6826bd81d3542a419d6"),
        (".env.example", TOKEN),
        ("sample.env", TOKEN),
        (".env/bin/activate", TOKEN),
        ("id_ed25519.pub", f"ssh-ed25519 {BODY}"),
        ("ca.pem", KEY.replace("OPENSSH PRIVATE KEY", "CERTIFICATE")),
        ("lab.key", KEY.replace("OPENSSH PRIVATE", "PUBLIC")),
        ("README", "Paste the text after -----BEGIN PRIVATE KEY----- here."),
        (".npmrc", "save-exact=true\n//example.org/:_authToken=${NPM_TOKEN}"),
    ],
    ids=lambda value: value.partition("\n")[0][:20],
)
def test_a_file_that_only_resembles_a_secret_is_no_hazard(tmp_path, file, content):
    assert not hazards(tmp_path, {file: content})


@pytest.mark.parametrize(
    ("files", "text"),
    [
        ({}, f'{COPIED}copy_exclude = ["/.env"]'),
        ({}, f'{COPIED}env_file = ".env"'),
        ({}, f'{COPIED}inputs = {{ ".env" = ".env" }}'),
        ({".gitignore": ".env"}, COPIED),
        ({"src/a.py": ""}, f'{RENTED}copy = "src"'),
        ({}, f'{JOB}copy = "."'),
        (
            {},
            f'providers.lab = {{ kind = "ssh", hosts = ["a"] }}\n{JOB}provider = "lab"\ncopy = "."',
        ),
    ],
    ids=["copy_exclude", "env_file", "inputs", "ignored", "outside", "local", "own hosts"],
)
def test_a_secret_that_is_left_out_sent_on_purpose_or_kept_at_home_is_no_hazard(
    tmp_path, files, text
):
    assert not hazards(tmp_path, {".env": TOKEN} | files, text)


@pytest.mark.process
def test_files_that_the_innermost_repository_tracks_are_no_hazard(tmp_path):
    write(tmp_path, {".env": TOKEN, "lib/test.pem": KEY, "lib/own.pem": KEY})
    for folder, file in (tmp_path, ".env"), (tmp_path / "lib", "test.pem"):
        subprocess.run(["git", "init", "-q", folder], check=True)
        subprocess.run(["git", "-C", folder, "add", "-f", file], check=True)

    assert ': "lib/own.pem" has a private key; ' in hazards(tmp_path, {})


@pytest.mark.parametrize(
    "text",
    [
        f'{COPIED}[groups.other]\ncommand = "true"\nenv.WORD = "file:word"',
        f'providers.vast.api_key = "file:word"\n{COPIED}',
        f'{SERVICE}[groups.other]\ncommand = "true"\nenv_file = "word"',
    ],
    ids=["group", "provider", "env_file"],
)
def test_a_file_that_the_shape_file_names_as_a_secret_is_a_hazard(tmp_path, text):
    assert '"word"' in hazards(tmp_path, {"word": TOKEN}, text)
    assert not hazards(tmp_path, {".gitignore": "word"}, text)


def test_a_rented_provider_later_in_a_list_is_a_hazard(tmp_path):
    cloud = 'providers.vast = { image = "python", gpu = "RTX 4090", max_price = 1 }'
    listed = '[{ name = "process", parallel = 1 }, { name = "vast", parallel = 1 }]'
    text = f'budget.total = 5\n{cloud}\n{JOB}copy = "."\nprovider = {listed}'

    assert "machines of vast" in hazards(tmp_path, {".env": TOKEN}, text)


def test_the_machines_of_a_plug_in_count_as_rented(tmp_path):
    text = f'providers.mine.kind = "cloud:Cloud"\n{JOB}copy = "."\nprovider = "mine"'

    assert "machines of mine" in hazards(tmp_path, {".env": TOKEN, "cloud.py": ""}, text)


def test_a_secret_in_an_input_folder_is_a_hazard_even_if_git_ignores_it(tmp_path):
    text = f'{RENTED}inputs.data = "data"'
    assert not hazards(tmp_path, {"data/a.csv": "", ".gitignore": ".env"}, text)

    said = hazards(tmp_path, {"data/raw/.env": TOKEN}, text)

    assert '"raw/.env" with env_file, and move such files out of the input "data"' in said


def test_with_a_controller_only_the_files_that_it_gets_from_this_computer_are_a_hazard(tmp_path):
    files, text = {".env": TOKEN, "word": VALUE}, f'controller = "a"\n{COPIED}env.W = "file:word"'

    assert ': ".env" sets HF_TOKEN; ' in hazards(tmp_path, files, text)
    assert not hazards(tmp_path, files, text.replace('"."', f'"{tmp_path}"'))


@pytest.mark.parametrize(
    ("link", "target", "content"),
    [("id_rsa", "blob.bin", KEY), ("a.txt", "id_rsa", KEY), (".env", "blob.bin", TOKEN)],
    ids=["named link", "named target", "variables"],
)
def test_a_link_in_an_input_is_a_hazard_only_if_the_upload_follows_it_to_a_secret(
    tmp_path, link, target, content
):
    text, path = (
        f'allow = ["missing-files"]\n{RENTED}inputs.data = "data"',
        tmp_path / "data" / link,
    )
    write(tmp_path, {"data/a.csv": "", f"keys/{target}": content})
    path.symlink_to(tmp_path / "keys" / target)
    assert not hazards(tmp_path, {}, text)

    path.unlink()
    path.symlink_to(f"../keys/{target}")

    assert f'machines of vast: "{link}" ' in hazards(tmp_path, {}, text)
    assert not hazards(tmp_path, {f"keys/{target}": "1"}, text)


@pytest.mark.parametrize("options", [{}, {"starts": True, "checks_staleness": True}])
def test_a_secret_is_found_even_if_every_search_with_a_time_limit_is_too_slow(
    tmp_path, monkeypatch, options
):
    write(tmp_path, {".env": TOKEN, "cluster.toml": COPIED})
    monkeypatch.setattr(threading.Thread, "start", lambda _: None)
    monkeypatch.setattr(threading.Thread, "join", lambda *_: None)

    assert hazards_of(tmp_path / "cluster.toml", **options)


def test_a_file_is_read_once_for_all_groups_that_copy_it(tmp_path, monkeypatch):
    groups = "".join(COPIED.replace("groups.t", f"groups.{name}") for name in "abc")
    read, original = [], secret_files.read_small_file
    monkeypatch.setattr(secret_files, "read_small_file", lambda at: read.append(at) or original(at))

    said = hazards(tmp_path, {"deploy_key": KEY}, groups)

    assert said.count('"deploy_key" has a private key') == 3
    assert read.count(str(tmp_path / "deploy_key")) == 1


def test_the_poll_for_edits_does_not_search_for_secrets(tmp_path, monkeypatch):
    write(tmp_path, {"cluster.toml": COPIED})
    applied = load(str(tmp_path / "cluster.toml")).loaded
    monkeypatch.setattr(SecretFinder, "find_in_copy", lambda *_: pytest.fail("it searched"))

    assert ShapeFileCheck(None).unapplied_edit_messages(applied) == ()


@pytest.mark.parametrize("key", ['env_file = ".env"', 'copy_exclude = [".env"]'])
@pytest.mark.parametrize(
    ("command", "is_refused"),
    [
        ("set -a; . ./.env; python train.py", True),
        ("source .env && python train.py", True),
        ("[ -f .env ] && . ./.env; python train.py", False),
        ("source .env || true; python train.py", False),
        ("python train.py --settings .env", False),
    ],
)
def test_sourcing_a_dot_env_that_is_not_copied_is_a_hazard_and_inputs_is_never_advised(
    tmp_path, key, command, is_refused
):
    text = COPIED.replace('"true"', f'"{command}"') + key
    write(tmp_path, {".env": TOKEN, "train.py": "", "cluster.toml": text})
    advice = "remove the part of the command that reads this file, and let env_file set"

    found = hazards_of(tmp_path / "cluster.toml")
    said = " ".join(each.text for each in load(str(tmp_path / "cluster.toml")).cautions)

    assert [name for name, _ in found] == [HazardName.MISSING_FILES] * is_refused
    assert (advice in said) == (is_refused or "copy_exclude" in key) and "inputs" not in said


def test_a_dot_env_that_powershell_saved_as_utf_16_is_a_hazard(tmp_path):
    (tmp_path / ".env").write_text(TOKEN, encoding="utf-16")

    assert '".env" sets HF_TOKEN' in hazards(tmp_path, {})
