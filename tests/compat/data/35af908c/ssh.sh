#!/bin/sh
# Stands in for `ssh`, and connects nowhere: the host is this machine with another state directory.
# All that is sent to the host is also appended to the file `sent`.
for word; do
  if [ "$word" = -G ]; then exec printf 'hostname lab.invalid\nport 22\nuser ada\n'; fi
done
XDG_STATE_HOME="@PLACE@/lab" exec "@PYTHON@" -c '
import os, subprocess, sys, threading

def relay():
    with open("@PLACE@/sent", "ab", buffering=0) as sent, host.stdin:
        while piece := os.read(0, 65536):
            sent.write(piece)
            host.stdin.write(piece)
            host.stdin.flush()

host = subprocess.Popen(["sh", "-c", sys.argv[1]], stdin=subprocess.PIPE)
threading.Thread(target=relay, daemon=True).start()
os._exit(host.wait())
' "$word"
