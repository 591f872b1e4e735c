"""A replacement for `python` that starts in milliseconds, since it forks a process that has already imported torch.

    relaxc run -- FORKED_PYTHON train.py

The command is a small *client* of a fork server. The fork gets the client's arguments, environment, folder, network
namespace, standard streams and signals, and the client ends with the fork's exit status. So a test runs the same
commands as a user. If the client runs torchrun, the workers are forked too.

The fork is not a descendant of the client, and it shares its imports and its seed of `hash()` with other forks. A test
of process trees, of imports or of a launcher therefore uses `sys.executable`.

dispatcher.py runs in pytest's main process. It starts a fork server for each set of imports, when it is first needed.
"""

import os
import sys
from pathlib import Path

FOLDER = "TEST_FORKED_PYTHON"
"""The variable with the folder that has the dispatcher's socket, and the commands `python` and `torchrun`."""
TORCH_MODULES = (
    "torch._dynamo",  # for torch.optim
    "torch.distributed.checkpoint",
    "torch.distributed.fsdp",
    "torch.distributed.launcher",
    "torch.export._trace",
)
"""The modules that each fork server imports."""


def forked_python(*imports: str) -> list[str]:
    """Return the command of the client. Its fork has already imported torch and the modules `imports`."""
    if "TEST_GPU" in os.environ:  # A fork can't use CUDA if an import has initialized it.
        return [sys.executable]
    further = [module for module in imports if module not in TORCH_MODULES]
    return [str(Path(os.environ[FOLDER], "python")), *(f"--import={module}" for module in further)]


def search_path() -> str:
    """Return a value for PATH with which a shell finds the forked `python` and `torchrun`, and `relaxc`."""
    return os.pathsep.join([os.environ[FOLDER], str(Path(sys.executable).parent), os.environ["PATH"]])
