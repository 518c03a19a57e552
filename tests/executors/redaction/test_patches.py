"""Which files are left out of a patch that is kept with results."""

import pytest

from cluster_reconciler.executors.redaction.patches import redact_patch


def patch(name, line):
    return f"diff --git a/{name} b/{name}\n@@ -0,0 +1 @@\n+{line}\n".encode()


@pytest.mark.parametrize(
    ("name", "line"),
    [
        (".env.local", "A=1"),
        ("conf/secrets.yaml", "a: 1"),
        ("a.py", "login('known-value')"),
        ("a.py", "password: str = 'hunter2'"),
        ("a.py", 'os.environ["HF_TOKEN"] = "hunter2"'),
        ("a.py", 'add_argument("--api-key", default="hunter2")'),
        ("a.py", f"wandb.login(key='{'a1' * 20}')"),
        ("a.py", f"login('hf_{'a' * 30}')"),
        ("a.py", "connect('postgres://me:hunter2@db')"),
        ("a.ipynb", r'"token = \"hunter2\""'),
        ("a.yaml", "password: hunter2"),
        ("a.sh", "login --token hunter2"),
        ("cluster.toml", f'setup = "wandb login {"a1" * 20}"'),
        ("a.txt", "-----BEGIN RSA PRIVATE KEY-----"),
    ],
)
def test_a_file_that_may_contain_a_secret_is_omitted_from_a_git_patch(name, line):
    other = patch("b.py", "lr = 1")

    kept = redact_patch(patch(name, line) + other, ["known-value"], 1000)

    assert kept == f"# Left out (may hold a secret): {name}\n".encode() + other


@pytest.mark.parametrize(
    ("name", "line"),
    [
        ("a.py", "tokenizer = load('meta-llama/Llama-2-7b-chat-hf', token=args.token)"),
        ("a.py", "pad_token = '<pad>'"),
        ("a.py", "model = T5ForConditionalGeneration(config)"),
        ("a.py", "token = os.environ['HF_TOKEN']"),
        ("cluster.toml", f'setup = "git checkout {"a1" * 20}"'),
        ("a.yaml", "max_tokens: 4096"),
        ("a.toml", 'env.HF_TOKEN = "env:HF_TOKEN"'),
    ],
)
def test_redacting_a_git_patch_leaves_code_without_secrets_unchanged(name, line):
    assert redact_patch(patch(name, line), [], 1000) == patch(name, line)


def test_an_oversized_file_is_omitted_from_a_git_patch_without_dropping_later_files():
    kept = redact_patch(patch("a", "x " * 100) + patch("b", "y"), [], 100)

    assert kept == b"# Left out (too large): a\n" + patch("b", "y")
