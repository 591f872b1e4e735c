"""The client of a fork server: client.py FOLDER [--import=MODULE ...] ARGUMENT...

It imports only the standard library, so it starts in milliseconds.
"""

import os
import signal
import socket
import sys
from multiprocessing.connection import Client
from pathlib import Path

PASSED_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)


def main(folder: str, *arguments: str) -> int:
    imports = []
    while arguments[0].startswith("--import="):
        imports.append(arguments[0].removeprefix("--import="))
        arguments = arguments[1:]
    environment = {**os.environ, "PYTHON_EXEC": str(Path(folder, "python"))}  # torchrun starts its workers with it
    with Client(str(Path(folder, "socket"))) as connection:
        connection.send((imports, environment))  # to the dispatcher, which hands the connection to a server
        connection.send((os.getpid(), arguments, environment))
        with socket.socket(fileno=os.dup(connection.fileno())) as channel:
            socket.send_fds(channel, [b"."], [0, 1, 2])
        for number in PASSED_SIGNALS:
            signal.signal(number, lambda number, _frame: connection.send(number))
        try:
            status = connection.recv()
        except EOFError, ConnectionError:
            sys.exit(f"the fork server for {imports} has ended:\n{Path(folder, 'log').read_text()}")
    return status if status >= 0 else 128 - status


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
