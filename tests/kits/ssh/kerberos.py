"""A real Kerberos realm on loopback."""

import getpass
import os
import shutil
import subprocess
from contextlib import contextmanager
from unittest.mock import patch

from tests.kits.ports import free_port
from tests.kits.ssh.hosts import run
from tests.kits.waiting import until

IS_INSTALLED = all(map(shutil.which, ("krb5kdc", "kdb5_util", "kadmin.local", "kinit")))
SETTINGS = """
[libdefaults]
default_realm = LAB.TEST
dns_lookup_kdc = false
dns_lookup_realm = false
dns_canonicalize_hostname = false
qualify_shortname = ""
rdns = false
[realms]
LAB.TEST = {{
  kdc = 127.0.0.1:{port}
  kdc_listen = 127.0.0.1:{port}
  kdc_tcp_listen = 127.0.0.1:{port}
  database_name = {at}/database
  key_stash_file = {at}/stash
}}
"""


@contextmanager
def realm(at, *, has_ticket):
    """Servers that start in it have the key of host/localhost."""
    at.mkdir()
    (at / "conf").write_text(SETTINGS.format(at=at, port=free_port()))
    files = {"KRB5_CONFIG": "conf", "KRB5_KDC_PROFILE": "conf", "KRB5_KTNAME": "keytab"}
    files |= {"KRB5CCNAME": "tickets", "KRB5RCACHEDIR": ""}
    with patch.dict(os.environ, {name: str(at / file) for name, file in files.items()}):
        run("kdb5_util", "create", "-s", "-P", "lab")
        for name in "host/localhost", (user := getpass.getuser()):
            run("kadmin.local", "addprinc", "-randkey", name)
            run("kadmin.local", "ktadd", "-k", at / "keytab", name)
        with subprocess.Popen(["krb5kdc", "-n"], stderr=subprocess.DEVNULL) as kdc:
            try:
                if has_ticket:
                    until(lambda: not subprocess.call(["kinit", "-k", user]), "a ticket")
                yield
            finally:
                kdc.terminate()
