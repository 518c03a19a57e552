"""Runs a program on another machine: by SSH, by a command, or through a login host.

Read `channel.py` first, for the streams and errors that all three share.  Then see `ssh.py`,
`programs.py` and `login_host.py`, in that order.
"""
