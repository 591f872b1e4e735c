"""The fork server: server.py MODULE...

It imports torch and the modules, and then reads the connections of clients from the socket on its standard input. For
each client it forks a *watcher*, which forks the client's program, passes signals on, and reports the exit status.
"""

import ctypes
import gc
import importlib
import os
import runpy
import signal
import socket
import sys
import tempfile
from contextlib import suppress
from multiprocessing.connection import Connection, wait
from pathlib import Path
from types import ModuleType

from forked_python import TORCH_MODULES

PATCHED_MODULES = ("relaxc.integrations.ddp.models", "relaxc.integrations.autotuned", "relaxc.integrations.attacher")
"""`relaxc run` imports these modules when the script wraps a model."""


def preload(modules: list[str]) -> None:
    sys.modules["triton"] = None  # as in preloaded.py
    for module in (*TORCH_MODULES, *modules):
        importlib.import_module(module)
    if "relaxc.integrations.run.patch_ddp" in sys.modules:
        for module in PATCHED_MODULES:
            importlib.import_module(module)
    gc.freeze()  # A collection in a fork would copy the pages of all these objects.


def fork_for_each_client() -> Connection:
    """Fork for each client, and return its connection in the child. The parent exits when the dispatcher has ended."""
    with socket.socket(fileno=os.dup(0)) as dispatcher:
        while descriptors := socket.recv_fds(dispatcher, 1, 1)[1]:
            client = Connection(descriptors[0])
            if os.fork() == 0:
                return client
            client.close()
            with suppress(ChildProcessError):
                while os.waitpid(-1, os.WNOHANG)[0]:
                    pass
    os._exit(0)


def watch(program: int, client: Connection) -> None:
    """Pass the client's signals to the program, and its exit status back. If the client is killed, kill the program."""
    program_end = ctypes.CDLL(None).syscall(434, program, 0)  # pidfd_open, which the `os` of conda's Python lacks
    with suppress(EOFError, ConnectionError):
        while program_end not in wait([program_end, client]):
            os.kill(program, client.recv())
        client.send(os.waitstatus_to_exitcode(os.waitpid(program, 0)[1]))
        return
    with suppress(ProcessLookupError):
        os.killpg(program, signal.SIGKILL)


def take_the_place_of(client: int, streams: list[int], environment: dict[str, str]) -> None:
    """Give this fork the state with which a new process of the client would start."""
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    enter_namespaces(client)
    os.chdir(f"/proc/{client}/cwd")
    replace_environment(environment)
    signal.signal(signal.SIGINT, signal.default_int_handler)  # SIGINT is ignored if pytest runs in the background
    sys.modules["torch"].default_generator.seed()
    if numpy_random := sys.modules.get("numpy.random"):
        numpy_random.seed()


def enter_namespaces(client: int) -> None:
    """Move this process to the emulated host of the client, if the client is on one."""
    libc = ctypes.CDLL(None, use_errno=True)
    for kind in ("user", "net"):
        path = Path(f"/proc/{client}/ns/{kind}")
        if not path.samefile(f"/proc/self/ns/{kind}"):
            with path.open("rb") as namespace:
                assert libc.setns(namespace.fileno(), 0) == 0, os.strerror(ctypes.get_errno())


def replace_environment(environment: dict[str, str]) -> None:
    """Replace the variables, and the values that the server's imports have derived from them."""
    old, new = (each.get("PYTHONPATH", "").split(os.pathsep) for each in (os.environ, environment))
    sys.path[:] = [
        *(path for path in new if path in sys.path or path not in old),
        *(p for p in sys.path if p not in old),
    ]
    os.environ.clear()
    os.environ.update(environment)
    tempfile.tempdir = None
    if recorder := sys.modules.get("relaxc.integrations.run.recorder"):
        recorder._recorder()._path = Path(environment[recorder.PREDICT])


def run(arguments: list[str]) -> None:
    """Run a script, a module (-m) or a text (-c) as Python does. The output is always unbuffered (-u)."""
    match arguments:
        case ["-u", *others]:
            run(others)
        case ["-m", module, *others]:
            sys.argv = [module, *others]
            sys.path.insert(0, str(Path.cwd()))
            runpy.run_module(module, run_name="__main__", alter_sys=True)
        case ["-c", text, *others]:
            sys.argv = ["-c", *others]
            sys.path.insert(0, "")
            run_as_main(compile(text, "<string>", "exec", dont_inherit=True))
        case [script, *_]:
            sys.argv, path = arguments, Path(script).absolute()
            sys.path.insert(0, str(path.resolve().parent))
            run_as_main(compile(path.read_bytes(), path, "exec", dont_inherit=True), __file__=str(path))


def run_as_main(code: object, **names: str) -> None:
    """Run the code in a new module `__main__`. Unlike with runpy, its objects live until the process exits."""
    sys.modules["__main__"] = module = ModuleType("__main__")
    vars(module).update(names)
    exec(code, vars(module))


def main() -> None:
    preload(sys.argv[1:])
    client = fork_for_each_client()
    pid, arguments, environment = client.recv()
    with socket.socket(fileno=os.dup(client.fileno())) as channel:
        streams = socket.recv_fds(channel, 1, 3)[1]
    if program := os.fork():
        os.setpgid(program, program)
        watch(program, client)
        os._exit(0)
    os.setpgid(0, 0)  # Both processes set the group, since either may run first.
    client.close()
    take_the_place_of(pid, streams, environment)
    run(list(arguments))


if __name__ == "__main__":
    main()
