"""The errors that relaxc raises on purpose. Any other exception from relaxc is a bug.

Mistakes in the text of a spec are SpecErrors (compiler/syntax/diagnostics.py).
"""

from __future__ import annotations


class RelaxError(Exception):
    """An error with a code, a sentence that states the problem, and `help`, which says what to do.

    `relaxc explain CODE` explains each code. If a script under `relaxc run` can cause the error, `help` names no
    function of relaxc.
    """

    def __init__(self, code: str, message: str, help: str | None = None) -> None:
        self.code = code
        self.message = message
        self.help = help
        super().__init__(f"{code}: {message}" + (f"\n  help: {help}" if help else ""))


class ModelError(RelaxError):
    """RX04: the plan does not fit the model, the network or the simulated task."""


class BuildError(RelaxError):
    """RX05: a compiler is missing or fails, or a file or folder can't be used."""


class ExchangeError(RelaxError, RuntimeError):
    """RX06: the workers don't agree, a worker has failed, or the training loop misuses the plan.

    It is a RuntimeError, as the errors of torch.distributed are, so that a script's handler for those errors runs.
    """


class WorkerLost(ExchangeError):
    """Another worker has ended, hangs or can't be reached. An elastic run survives only this error."""


class UsageError(Exception):
    """A command was used wrongly. It ends with exit status 2 and this sentence."""


def more_about(code: str) -> str:
    """The last lines of an error on the command line."""
    return f"\n`relaxc explain {code}` says more"
