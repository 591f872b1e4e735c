"""The rates that the replay assumes, in bytes and seconds. None was measured on a card. The report lists them."""

from typing import NamedTuple

from benchmarks.gpu.recording import HOSTS

LAUNCH = 5e-6
NCCL_CALL = 40e-6
FORWARD_CALL, BACKWARD_CALL = 30e-6, 60e-6
"""The CPU's time for the layer of one weight."""
POLL = 70e-6
"""The time until the watchdog sees that NCCL has finished."""
BEFORE_KERNEL, BEFORE_EVENT = 25e-6, 6e-6
"""The CPU's time in Python and in the runtime, before it launches a kernel or uses an event."""

SMALLEST_KERNEL = 3e-6
FILLING_ELEMENTS = 1e6
"""A kernel of `fitted` gets no faster with fewer elements, since they don't fill the card."""
SCALING = 0.1
"""The time for the scales of an element, as a fraction of the time to decode it, from the number of instructions."""
QR_CALL, QR_COLUMN, QR_ELEMENT = 60e-6, 3e-6, 0.8e-9
"""Derived from published times of cuSOLVER: 0.26 ms for 512 x 64, and 32 ms for 4096 x 4096."""
SOLVER_CALL, SOLVER_COLUMN, SOLVER_SLOWDOWN = 50e-6, 2e-6, 10
"""A batch of Cholesky factorizations or triangular solves. The slowdown is relative to a product."""

PCIE = 20e9
GLOO = 2.5e9
"""The rate at which one process sends over Gloo."""
LINK_PAYLOAD = 0.93
BUS_LATENCY, LINK_LATENCY = 20e-6, 100e-6


class Card(NamedTuple):
    name: str
    memory: float
    """85 % of the data sheet's bandwidth."""
    flops: float
    """70 % of the data sheet's rate in f32, without TF32."""
    bus: float
    """NCCL's rate within a host."""
    channel: float
    """The same for the sends of a communicator that spans hosts, which has few channels."""
    encode: float
    """The time for an element of `fitted`, from the instructions in its machine code."""
    decode: float
    qr_slowdown: float = 1.0


RTX_4090 = Card("RTX 4090", memory=860e9, flops=58e12, bus=12e9, channel=12e9, encode=18e-12, decode=7.5e-12)
A100 = Card("A100", memory=1730e9, flops=14e12, bus=200e9, channel=30e9, encode=38e-12, decode=16e-12, qr_slowdown=1.5)
H100 = Card("H100", memory=2850e9, flops=47e12, bus=350e9, channel=30e9, encode=24e-12, decode=10e-12)
CARDS = (RTX_4090, A100, H100)


class Cluster(NamedTuple):
    """Hosts with `gpus` cards each, on which the forward and the backward pass take `compute` seconds."""

    card: Card
    gpus: int
    gbit: float
    compute: float
    latency: float = LINK_LATENCY
    """The link's one-way delay."""
    hosts: int = HOSTS

    @property
    def link(self) -> float:
        """The bytes that the link carries in a second, in each direction."""
        return LINK_PAYLOAD * self.gbit * 1e9 / 8

    @property
    def name(self) -> str:
        latency = "" if self.latency == LINK_LATENCY else f", {1e3 * self.latency:g} ms"
        link = f", {self.gbit:g} Gbit/s{latency}" if self.hosts > 1 else ""
        return f"{self.hosts} x {self.gpus} {self.card.name}{link}"
