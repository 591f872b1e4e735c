"""The exceptions of relaxc. Any other exception from relaxc is a bug.

Errors in the source of a spec are SpecErrors (compiler/syntax/diagnostics.py).
"""


class RelaxError(Exception):
    """The base class: an error with a `code`, a `message` that states the problem, and `help` on how to fix it.

    `relaxc explain CODE` explains each code. If a script under `relaxc run` can cause the error, `help` names no
    function of relaxc.
    """

    def __init__(self, code: str, message: str, help: str | None = None) -> None:
        self.code = code
        self.message = message
        self.help = help
        super().__init__(f"{code}: {message}" + (f"\n  help: {help}" if help else ""))


class ModelError(RelaxError):
    """RX04: the plan is incompatible with the model, the network or the simulated task."""


class BuildError(RelaxError):
    """RX05: a compiler is missing or fails, or a file or folder can't be used."""


class ExchangeError(RelaxError, RuntimeError):
    """RX06: the workers are inconsistent, a worker has failed, or the training loop misuses the plan.

    It is a RuntimeError, as the errors of torch.distributed are, so that a script's handler for those errors runs.
    """


class WorkerLost(ExchangeError):
    """Another worker has exited, hangs or is unreachable. Elastic training recovers only from this error."""


class UsageError(Exception):
    """A command-line usage error. The command prints the message, and exits with status 2."""


def more_about(code: str) -> str:
    """The last lines of an error on the command line."""
    return f"\n`relaxc explain {code}` says more"
