"""Carries the variables of `relaxc run` to the other machines on which the command `deepspeed` starts workers."""

from __future__ import annotations

import base64
import json
import os

from relaxc.run_environment import SHARDS, SPEC, UP_TO

PACKED = "PYTHON_RELAXC_RUN"
"""DeepSpeed passes on the variables that begin with PYTHON. It doesn't escape values, so this one is in base64."""


def share_environment() -> None:
    """Pack the variables on the machine of `relaxc run`, and unpack them on a machine that has only `PACKED`."""
    if SHARDS in os.environ:
        own = {n: value for n, value in os.environ.items() if n.startswith("RELAXC_RUN_") or n in (SPEC, UP_TO)}
        os.environ[PACKED] = base64.b64encode(json.dumps(own).encode()).decode()
    elif PACKED in os.environ:
        os.environ.update(json.loads(base64.b64decode(os.environ[PACKED])))
