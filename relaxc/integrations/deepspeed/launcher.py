"""Passes the environment variables of `relaxc run` to the workers that the `deepspeed` launcher starts remotely."""

import base64
import json
import os

from relaxc.base.run_environment import SPEC

PACKED = "PYTHON_RELAXC_RUN"
"""The variable into which the other variables are packed.

DeepSpeed passes on the variables whose names begin with PYTHON. It doesn't escape their values, so this is base64.
"""


def share_environment() -> None:
    """Pack the variables in the first process that imports DeepSpeed, and unpack them in its descendants."""
    own = {n: value for n, value in os.environ.items() if n.startswith("RELAXC_RUN_") or n == SPEC}
    if PACKED in os.environ:
        # accelerate appends all variables to the file .deepspeed_env, so they may come from an earlier run.
        for name in own:
            del os.environ[name]
        os.environ.update(json.loads(base64.b64decode(os.environ[PACKED])))
    else:
        os.environ[PACKED] = base64.b64encode(json.dumps(own).encode()).decode()
