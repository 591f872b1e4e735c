"""Starts a script on two workers as torchrun does, but imports its libraries only once: launch.py SCRIPT MODULE..."""

import sys

from ports import free_port
from torchrun import fork_workers

fork_workers([sys.argv[1]], 2, sys.argv[2:], free_port())
