"""Counts the bytes on the link of an emulated host."""

from dataclasses import dataclass
from pathlib import Path

from relaxc.tools.hosts.hosts import Hosts


@dataclass(frozen=True)
class Traffic:
    """The bytes that an interface has sent and received, with the headers of all layers."""

    sent: int
    received: int

    def __sub__(self, earlier: Traffic) -> Traffic:
        return Traffic(self.sent - earlier.sent, self.received - earlier.received)


def parse_traffic(table: str, interface: str) -> Traffic:
    """The traffic of `interface` in the text of ``/proc/net/dev``.

    A line has the name, 8 columns about received data and 8 about sent data. Both groups begin with the bytes.
    """
    for line in table.splitlines():
        name, colon, columns = line.partition(":")
        if colon and name.strip() == interface:
            numbers = columns.split()
            return Traffic(sent=int(numbers[8]), received=int(numbers[0]))
    raise LookupError(f"no interface {interface}")


def traffic_of(hosts: Hosts, index: int) -> Traffic:
    """The traffic of a host's link so far. Hosts on the loopback interface share one counter.

    The files in /sys/class/net can't be used: they show the namespace in which sysfs was mounted.
    """
    owner = hosts.holders[index] if hosts.holders else "self"
    return parse_traffic(Path(f"/proc/{owner}/net/dev").read_text(), hosts.interface)
