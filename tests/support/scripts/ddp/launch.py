"""Starts a script on two workers as torchrun does, but imports its libraries only once: launch.py SCRIPT MODULE...

The variable WORKERS gives another number of workers.
"""

import os
import sys

from ports import free_port
from torchrun import fork_workers

fork_workers([sys.argv[1]], int(os.environ.get("WORKERS", "2")), sys.argv[2:], free_port())
