"""Connects the checks on two machines, so that they begin each shared run together and write one page."""

import socket
import time
from contextlib import suppress

import msgspec

from benchmarks.gpu.check.findings import Findings
from benchmarks.gpu.check.parts import PartFailed

START_LIMIT = 900
"""The seconds for which a machine waits for the start of the other one, which may still be installing packages."""
MEETING_LIMIT = 1800
"""The seconds for which a machine waits until the other one has finished its own parts."""


class Machines:
    """This machine and, after `connect`, one other machine. `findings` has their findings by rank."""

    def __init__(self, own: Findings) -> None:
        self.own, self.findings, self.rank = own, [own], 0
        self.address, self.port = "", 0
        """The address of the first machine, and the port for torchrun there."""

    @property
    def count(self) -> int:
        return len(self.findings)

    def connect(self, address: str, port: int, limit: float = START_LIMIT) -> None:
        """Connect to the other machine at `address` and `port` + 1. The machine that can listen there gets rank 0.

        Raises PartFailed if the other machine doesn't appear within `limit` seconds.
        """
        meeting_point = (address, port + 1)
        try:
            listener = socket.create_server(meeting_point)
        except OSError:
            listener = None
        try:
            connection = _accept(listener, limit) if listener else _dial(meeting_point, limit)
        except OSError as error:
            raise PartFailed(
                f"no other machine has appeared at {address}:{port + 1} ({error}), so this machine goes on alone"
            ) from error
        with connection:  # The stream keeps the socket open.
            connection.settimeout(MEETING_LIMIT)
            self._stream = connection.makefile("rwb", buffering=1 << 16)
        self.address, self.port, self.rank = address, port, 0 if listener else 1
        self.findings = [self.own, Findings(self.own.is_stand_in, self.own.is_rehearsal)]
        if self.rank:
            self.findings.reverse()

    def meet(self) -> None:
        """Wait for the other machine, if there is one, and exchange the findings. Raises PartFailed if it is lost."""
        if self.count == 1:
            return
        try:
            for sender in range(self.count):
                if sender == self.rank:
                    self._stream.write(msgspec.json.encode(self.own) + b"\n")
                    self._stream.flush()
                elif line := self._stream.readline():
                    self.findings[sender] = msgspec.json.decode(line, type=Findings)
                else:
                    raise ConnectionError("its check has ended")
        except OSError as error:
            raise PartFailed(f"the other machine is lost: {error}") from error

    def close(self) -> None:
        if self.count > 1:
            with suppress(OSError):
                self._stream.close()


def _accept(listener: socket.socket, limit: float) -> socket.socket:
    with listener:
        listener.settimeout(limit)
        return listener.accept()[0]


def _dial(meeting_point: tuple[str, int], limit: float) -> socket.socket:
    end = time.monotonic() + limit
    while time.monotonic() < end:
        with suppress(OSError):
            return socket.create_connection(meeting_point, timeout=10)
        time.sleep(0.2)
    raise TimeoutError("timed out")
