"""Lets this emulated host drop the packets to all ports that are opened after the first step. Then runs until_lines.py."""

import runpy
import subprocess
import sys
from pathlib import Path

from torch.optim.optimizer import register_optimizer_step_post_hook

BLOCK_NEW_PORTS = """
echo 61000 62000 > /proc/sys/net/ipv4/ip_local_port_range
ip route replace default dev lo table 9
ip rule add ipproto tcp dport 61000-62000 table 9
"""
commands = [BLOCK_NEW_PORTS]


def block_once(*_: object) -> None:
    if commands:
        subprocess.run(["sh", "-ec", commands.pop()], check=True)


register_optimizer_step_post_hook(block_once)
sys.argv[1:] = ["a plan can't connect"]
runpy.run_path(str(Path(__file__).with_name("until_lines.py")))
