"""The launcher for Hydra resumes the sweeps of version 0.5.0, and obeys `execution_whitelist`.

    python -m tests.proofs.hydra_launcher [--venv FOLDER]...

It needs the Git history.
"""

import os
import signal
import subprocess
import sys
import tempfile
import venv
from pathlib import Path

from tests.kits.releases import unpack
from tests.proofs.command_line import parser_of

HYDRA = "hydra-core==1.4.0rc3"
"""The first release with a whitelist.  `examples/recipes/requirements.txt` has the stable one."""
ROOT = Path(__file__).resolve().parents[2]
PROGRAM = """
import hydra

@hydra.main(config_path=None, {argument})
def main(config):
    made = hydra.utils.instantiate({{"_target_": config.target}})
    with open(config.witness, "a") as file:
        print(type(made).__name__, file=file)

if __name__ == "__main__":
    main()
"""
ALLOWED, OTHER = "collections.Counter", "collections.deque"


def sweep(python, folder, target, *, build=None, launcher="cluster_reconciler"):
    words = [python, "train.py", "-m", f"+target={target}", f"+witness={folder}/witness"]
    words += [f"hydra/launcher={launcher}"]
    if launcher != "basic":
        words += ["hydra.launcher.name=sweep", "hydra.launcher.resume=true"]
    env = os.environ | {"XDG_STATE_HOME": f"{folder}/state", "PYTHONPATH": str(build or "")}
    return subprocess.run(
        words, cwd=folder, env=env, capture_output=True, text=True, timeout=300, check=False
    )


def trial(python, folder):
    asking = [python, "-c", "import hydra; print(hydra.__version__)"]
    version = subprocess.check_output(asking, text=True).strip()
    has_whitelist = not version.startswith("1.3")
    argument = f"execution_whitelist=[{ALLOWED!r}]" if has_whitelist else "version_base=None"
    (folder / "train.py").write_text(PROGRAM.format(argument=argument))
    old = unpack("9567853", folder / ".old")
    assert old, "the commit 9567853 is missing; fetch the full history"
    (old / "cluster_reconciler/actors/hydra_plugins").rename(old / "hydra_plugins")
    for build in old, None:
        ended = sweep(python, folder, ALLOWED, build=build)
        assert ended.returncode == 0, ended.stderr
        assert (folder / "witness").read_text().split() == ["Counter"]
        assert ("kept 1 result" in ended.stderr) == (build is None), ended.stderr
    print(f"Hydra {version}: a job that version 0.5.0 has finished is not repeated")
    if not has_whitelist:
        return
    for launcher in "basic", "cluster_reconciler":
        ended = sweep(python, folder, OTHER, launcher=launcher)
        assert ended.returncode == 1 and "whitelist" in ended.stderr, ended.stderr
    (folder / "outputs").rename(folder / "old-outputs")
    ended = sweep(python, folder, ALLOWED)
    assert (folder / "witness").read_text().split() == ["Counter"] * 2, ended.stderr
    print(f"Hydra {version}: a target runs only if it is in the whitelist")


def main():
    parser = parser_of(".hydra_launcher", __doc__)
    help_text = f"has Hydra and this package; default: install {HYDRA}"
    parser.add_argument("--venv", type=Path, action="append", metavar="FOLDER", help=help_text)
    environments = parser.parse_args().venv or []
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory() as top:
        if not environments:
            venv.create(f"{top}/venv", with_pip=True)
            # The old version is outside site-packages.  This build must be too, for equal keys.
            pip = [f"{top}/venv/bin/pip", "install", "--quiet", HYDRA, "-e", f"{ROOT}[functions]"]
            subprocess.run(pip, check=True)
            environments = [Path(top, "venv")]
        for environment in environments:
            trial(environment.resolve() / "bin/python", Path(tempfile.mkdtemp(dir=top)))


if __name__ == "__main__":
    sys.exit(main())
