"""Carries the variables of `relaxc run` to the other machines on which the command `deepspeed` starts workers."""

from __future__ import annotations

import base64
import json
import os

from relaxc.run_environment import SPEC, UP_TO

PACKED = "PYTHON_RELAXC_RUN"
"""DeepSpeed passes on the variables that begin with PYTHON. It doesn't escape values, so this one is in base64."""


def share_environment() -> None:
    """Pack the variables in the first process that imports DeepSpeed, and unpack them in its descendants."""
    if PACKED in os.environ:
        for name, value in json.loads(base64.b64decode(os.environ[PACKED])).items():
            os.environ.setdefault(name, value)
    else:
        own = {n: value for n, value in os.environ.items() if n.startswith("RELAXC_RUN_") or n in (SPEC, UP_TO)}
        os.environ[PACKED] = base64.b64encode(json.dumps(own).encode()).decode()
