"""A plugin of pytest that writes the commands `python` and `torchrun`, and hands each client to a suitable fork server."""

import os
import shlex
import socket
import subprocess
import sys
import tempfile
import threading
from contextlib import suppress
from multiprocessing.connection import Connection, Listener, wait
from pathlib import Path

import pytest

from forked_python import FOLDER
from relaxc.base.run_environment import PREDICT, SHARDS
from relaxc.cli.run import STARTUP

MAX_SERVERS = 8
"""Each server takes up to half a gigabyte, so the least recently used one ends when there are more."""


def pytest_configure(config: pytest.Config) -> None:
    if hasattr(config, "workerinput"):  # The processes of xdist share the dispatcher of the main process.
        return
    holder = tempfile.TemporaryDirectory(prefix="relaxc-python-")
    config.add_cleanup(holder.cleanup)
    os.environ[FOLDER] = holder.name
    folder = Path(holder.name)
    client = [sys.executable, "-I", "-S", str(Path(__file__).with_name("client.py")), str(folder)]
    _write_command(folder / "python", client)
    _write_command(folder / "torchrun", [*client, "-m", "torch.distributed.run"])
    dispatcher = Dispatcher(folder)
    config.add_cleanup(dispatcher.listener.close)
    threading.Thread(target=dispatcher.run, name="dispatcher", daemon=True).start()


def _write_command(path: Path, command: list[str]) -> None:
    path.write_text(f'#!/bin/sh\nexec {shlex.join(command)} "$@"\n')
    path.chmod(0o755)


class Dispatcher:
    """Holds a socket to each fork server. A server ends when this socket is closed, at the latest with this process."""

    def __init__(self, folder: Path) -> None:
        self.listener = Listener(str(folder / "socket"), backlog=64)
        self._log = folder / "log"
        self._environment = dict(os.environ)  # Tests change the environment of this process.
        self._servers: dict[tuple[object, ...], socket.socket] = {}
        self._processes: list[subprocess.Popen[bytes]] = []

    def run(self) -> None:
        while True:
            # A client may be killed at any time. If its server has ended, the client prints the log.
            with self.listener.accept() as client, suppress(EOFError, ConnectionError):
                self._hand_over(client)

    def _hand_over(self, client: Connection) -> None:
        imports, environment = client.recv()
        # `relaxc run` and `relaxc predict` patch torch during its import, so each of them needs its own server.
        # The patches of DeepSpeed also depend on --shards.
        is_patched = str(STARTUP) in environment.get("PYTHONPATH", "")
        key = (is_patched, PREDICT in environment, bool(imports and environment.get(SHARDS)), *imports)
        server = self._servers.pop(key, None)
        if server is None or wait(
            [server], 0
        ):  # A server writes nothing, so a readable socket means that it has ended.
            server = self._start_server(imports, environment)
        self._servers[key] = server
        if len(self._servers) > MAX_SERVERS:
            self._servers.pop(next(iter(self._servers))).close()
        socket.send_fds(server, [b"."], [client.fileno()])

    def _start_server(self, imports: list[str], of_client: dict[str, str]) -> socket.socket:
        variables = {name: of_client[name] for name in ("PYTHONPATH", PREDICT, SHARDS) if name in of_client}
        here, there = socket.socketpair()
        with there, self._log.open("a") as log:
            process = subprocess.Popen(
                [sys.executable, "-u", "-P", str(Path(__file__).with_name("server.py")), *imports],
                env=self._environment | variables | {"HF_HUB_OFFLINE": "1"},
                stdin=there,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self._processes.append(process)
        return here
