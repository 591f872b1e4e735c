"""Connects the checks on two hosts, so that they begin each shared run together and write one page."""

import socket
import time
from contextlib import AbstractContextManager, nullcontext, suppress
from io import BufferedRWPair

import msgspec

from benchmarks.gpu.check.findings import Findings
from benchmarks.gpu.check.parts import PartFailed

START_LIMIT = 900
"""The seconds for which a host waits for the start of the other one, which may still be installing packages."""
MEETING_LIMIT = 1800
"""The seconds for which a host waits until the other one has finished its own parts."""
GREETING = b"relaxc gpu-check: "
"""The start of the first line that each host sends. It distinguishes gpu-check from a port scanner."""
GREETING_LIMIT = 30
"""The seconds for which a host waits for this line."""
GOES_ON_ALONE = "so this host goes on alone"


class Cluster:
    """This host and, after `connect`, one other host. `findings` has their findings by rank."""

    def __init__(self, own: Findings) -> None:
        self.own, self.findings, self.rank = own, [own], 0
        self.address, self.port = "", 0
        """The address of the first host, and the port for torchrun there."""

    @property
    def count(self) -> int:
        return len(self.findings)

    def connect(self, address: str, port: int, settings: str, limit: float = START_LIMIT) -> None:
        """Connect to the other host at `address` and `port` + 1. The host that can listen there gets rank 0.

        Raises PartFailed if the address is unknown, if the other host doesn't appear within `limit` seconds, or if
        its `settings` differ. The settings are one line of text.
        """
        meeting_point, end = (address, port + 1), time.monotonic() + limit
        with _listen(meeting_point) as listener:
            while not (greeted := _try_to_greet(listener, meeting_point, settings)):
                if time.monotonic() > end:
                    raise PartFailed(f"no other host has appeared at {address}:{port + 1}, {GOES_ON_ALONE}")
                time.sleep(0.2)
        self._stream, other_settings = greeted
        if other_settings != settings:
            self._stream.close()
            raise PartFailed(f"the settings differ (here: {settings}; there: {other_settings}), {GOES_ON_ALONE}")
        self.address, self.port, self.rank = address, port, 0 if listener else 1
        self.findings = [self.own, Findings(self.own.is_mock_gpu)]
        if self.rank:
            self.findings.reverse()

    def meet(self) -> None:
        """Wait for the other host, if there is one, and exchange the findings. Raises PartFailed if it is lost."""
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
            raise PartFailed(f"the other host is lost: {error}") from error

    def close(self) -> None:
        if self.count > 1:
            with suppress(OSError):
                self._stream.close()


def _listen(meeting_point: tuple[str, int]) -> AbstractContextManager[socket.socket | None]:
    """Return a context with a listening socket, or with None if this host has to connect.

    The role is printed, so that the user can see if neither host listens.
    """
    address, port = meeting_point
    try:
        listener = socket.create_server((socket.gethostbyname(address), port))
    except socket.gaierror as error:
        raise PartFailed(f"the host name {address} can't be resolved ({error}), {GOES_ON_ALONE}") from error
    except OSError as error:
        print(f"connecting to {address}:{port}, since listening there fails ({error}) ...", end=" ", flush=True)
        return nullcontext()
    print(f"listening at {address}:{port} ...", end=" ", flush=True)
    listener.settimeout(1)
    return listener


def _try_to_greet(
    listener: socket.socket | None, meeting_point: tuple[str, int], settings: str
) -> tuple[BufferedRWPair, str] | None:
    """Accept or connect once. Return the stream and the peer's settings, or None if no gpu-check has answered."""
    with suppress(OSError), listener.accept()[0] if listener else socket.create_connection(meeting_point, 10) as peer:
        peer.settimeout(GREETING_LIMIT)
        peer.sendall(GREETING + settings.encode() + b"\n")
        with peer.makefile("rb", buffering=0) as unbuffered:  # A buffer could swallow the peer's next message.
            line = unbuffered.readline(1 << 12)
        if line.startswith(GREETING):
            peer.settimeout(MEETING_LIMIT)
            stream = peer.makefile("rwb", buffering=1 << 16)  # The stream keeps the socket open.
            return stream, line.removeprefix(GREETING).decode().strip()
    return None
