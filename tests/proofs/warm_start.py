"""From an edit and `up` to the first line of output, on a warm machine at the stand-in of Vast.ai.
Needs root."""

import statistics
import subprocess
import tempfile
import time
from pathlib import Path

from tests.kits.clouds.vast_kit import PROGRAM, project_at_vast
from tests.proofs.command_line import parser_of

AIM_S = 5.0
GROUP = """
image = 'pytorch/pytorch'
reuse = true
idle_timeout = '10m'
copy = '.'
setup = 'mkdir -p data'
command = 'sh train.sh'
restart = 'never'
"""


def seconds_to_first_line(project, line):
    (project.folder / "train.sh").write_text(f"echo {line}\n")
    pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    words, began = [*PROGRAM, "up", "--logs"], time.monotonic()
    with subprocess.Popen(words, cwd=project.folder, env=project.env, text=True, **pipes) as up:
        assert any(said.endswith(f"| {line}\n") for said in up.stdout)
        seconds = time.monotonic() - began
        up.communicate()
    assert up.returncode == 0
    return seconds


def main():
    parser = parser_of(".warm_start", __doc__)
    parser.add_argument("--turns", type=int, default=7)
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as folder,
        project_at_vast(Path(folder), speed=20, load=0.1, lag=0.1) as project,
    ):
        project.write(GROUP)
        try:
            _, *warm = [seconds_to_first_line(project, n) for n in range(options.turns + 1)]
        finally:
            project.run("down")
        assert len(project.fake.rentals) == 1
    median = statistics.median(warm)
    print(f"first line: median {median:.2f} s ({' '.join(f'{one:.2f}' for one in warm)})")
    assert median <= AIM_S, f"the aim is {AIM_S:g} s"


if __name__ == "__main__":
    main()
