"""Skips a test if the machine forbids emulated hosts.

The probe uses none of relaxc's code, so a fault in that code fails the test instead of skipping it.
"""

import os
import shutil
import subprocess
import sys
from functools import cache

import pytest

MAKE_TUN_DEVICE = """
import fcntl, struct
TUNSETIFF, IFF_TUN = 0x400454CA, 1
fcntl.ioctl(open("/dev/net/tun", "r+b", buffering=0), TUNSETIFF, struct.pack("16sH22x", b"probe", IFF_TUN))
"""


@cache
def _why_forbidden(in_user_namespace: bool) -> str:
    if not shutil.which("unshare"):
        return "the program unshare is missing"
    command = ["unshare", "-Urn" if in_user_namespace else "-n", sys.executable, "-I", "-S", "-c", MAKE_TUN_DEVICE]
    probe = subprocess.run(command, capture_output=True, text=True, check=False)
    return probe.stderr.splitlines()[-1] if probe.returncode else ""


def skip_without_hosts(in_user_namespace: bool = False) -> None:
    """Skip the test unless it may create a network namespace with a TUN device. Only root needs no user namespace."""
    if reason := _why_forbidden(in_user_namespace or os.geteuid() != 0):
        pytest.skip(f"this machine allows no emulated hosts: {reason}")
