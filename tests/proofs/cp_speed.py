"""`cp` of one large file to a host and back, and once more, in turns with rsync over the same sshd.

python -m tests.proofs.cp_speed [--megabytes N] [--rounds N]
"""

import os
import statistics
import sys
import tempfile
from collections import defaultdict
from pathlib import Path

from tests.kits.exec_kit import user_with_run
from tests.proofs.command_line import parser_of
from tests.proofs.exec_speed import seconds_of


def main():
    parser = parser_of(".cp_speed", __doc__)
    parser.add_argument("--megabytes", type=int, default=300, metavar="N", help="default: 300")
    parser.add_argument("--rounds", type=int, default=3, metavar="N", help="default: 3")
    options, times = parser.parse_args(), defaultdict(list)
    with tempfile.TemporaryDirectory() as folder, user_with_run(Path(folder), "ssh") as user:
        with open("model", "wb") as file:
            file.writelines(os.urandom(10**6) for _ in range(options.megabytes))
        cp = Path(sys.executable).with_name("cluster-reconciler"), "cp", "--quiet"
        rsync = "rsync", "-a", "-e", "ssh -F lab/config"
        commands = {
            "cp there": [*cp, "model", "w-0:"],
            "cp back": [*cp, "w-0:model", "back"],
            "rsync there": [*rsync, "model", f"h0:{folder}/synced"],
            "rsync back": [*rsync, f"h0:{folder}/synced", "synced-back"],
        }
        for _ in range(options.rounds):
            for name, words in commands.items():
                times[name].append(seconds_of(words))
                times[f"{name}, repeated"].append(seconds_of(words))
            user(f"exec w-0 -- cmp {folder}/model {folder}/back")
            user(f"exec w-0 -- rm model {folder}/back {folder}/synced {folder}/synced-back")
    for name, its in times.items():
        print(
            f"{name:<22} median {statistics.median(its):.2f} s ({min(its):.2f} to {max(its):.2f})"
        )


if __name__ == "__main__":
    main()
