"""`controller = "HOST"`: the reconciler runs on that host, and subcommands are forwarded to it.

"Laptop" means the machine on which the user types commands.  The laptop and the host always run the
same release.

both     link.py has many streams on one connection, requests.py what begins each of them,
         trees.py and outputs.py the two ends of a transfer
laptop   route.py decides whether a subcommand is forwarded, and commands.py forwards it; dial.py
         and login.py connect, package.py lists the release, project.py what a file needs, relay.py
         prints, and sessions.py serves `exec`, `cp`, `port-forward` and `dashboard`
host     installer.py installs the release, host.py answers requests, and hosted.py runs a
         subcommand

The modules that `status` needs on the laptop import little, because import time adds to the time of
the SSH login.
"""
