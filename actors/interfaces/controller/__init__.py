"""`controller = "HOST"`: installs this release on that host, and moves files there and back.

"Laptop" means the machine on which the user types commands.  Both ends of a connection run the same
release.  Nothing here parses arguments or prints; `cli/controller` does that.

Read `requests.py` first, which lists what the laptop can ask of the host.

both     link.py has many streams on one connection, and requests.py what begins each of them;
         trees.py, outputs.py, records.py, live.py and resuming.py have both ends of a transfer
laptop   dial.py and login.py connect, package.py lists the release, project.py what a file needs,
         mirror.py uploads, download.py fetches, and sessions.py tunnels connections
host     installer.py installs the release, and host.py answers requests

The modules that `status` needs on the laptop import little, because import time adds to the time of
the SSH login.
"""
