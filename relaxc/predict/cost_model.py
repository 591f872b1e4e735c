"""The autotuner's candidates, and the analytical cost model that picks one. It needs no torch and no compiler.

The model divides a plan's communication volume by the bandwidth, subtracts the time that overlaps with computation, and
adds the time of the plan's kernels. It only picks the plan to try: in a run, the measured step times of the trial
decide. `relaxc predict` uses the same model (ranking.py). local_steps.py estimates local SGD.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple, Protocol

from relaxc.model.profile import BACKWARD_FRACTION
from relaxc.plan.parameters import Parameter
from relaxc.predict.efficiency import Efficiency, for_workers
from relaxc.predict.host_rates import GLOO_RATE, GPU_KERNEL_SECONDS, GPU_LOCAL_STEP_SECONDS, PCIE_RATE

TOLERANCE = 0.03
"""Two times that differ by at most this fraction count as equal."""
NOTABLE_FACTOR = 1.15
"""A run tries a plan only if it is predicted to be this many times as fast. A smaller ratio may be noise."""
LAST_BYTES_FRACTION = 1 / 3
"""The smallest fraction of an exchange that can't overlap with the backward pass, since its gradients come last."""
LATENCIES = 2
"""The one-way latencies that an exchange takes after its last gradient: one to reduce it, and one to gather it."""
FASTEST_LINK = 400e9
"""The highest rate that is inferred for a link, in bits per second."""
CPU_KERNEL_SECONDS = 5.3e-9
"""The time for which the kernels of one exchange take a core, for each element. They encode the element with feedback,
average the owner's chunk, and decode the mean. The three widths of `fitted` were measured at 4 to 7 ns. The scales of
`equilibrate` add 0.3 ns, with their share of the steps that measure the norms."""


class Candidate(NamedTuple):
    """A spec of the library, with the bits that it sends for each element in an average exchange, including scales."""

    spec: str
    change: str
    """How training with this spec differs from training with DDP, as words for the log."""
    matrix_bits: float
    embedding_bits: float
    vector_bits: float
    """The bits for a parameter with fewer than two dimensions."""
    has_local_steps: bool = False
    """Whether the spec exchanges once in a step, during the computing of the next step."""

    def bytes_of(self, parameter: Parameter) -> float:
        of_matrix = self.embedding_bits if "embedding" in parameter.roles else self.matrix_bits
        return parameter.elements * (of_matrix if len(parameter.full_shape) > 1 else self.vector_bits) / 8


CANDIDATES = (
    Candidate("four_bits", "gradients are sent in 4 bits", 4.02, 4.02, 8.02),
    Candidate("three_bits", "gradients are sent in 3 bits", 3.02, 3.02, 8.02),
    Candidate("two_bits", "gradients are sent in about 2 bits", 2.52, 1.52, 8.02),
)
"""The plans that the autotuner may pick, from the finest to the coarsest. They only quantize gradients."""

LOCAL_STEPS = (
    Candidate("late_updates", "each worker steps alone, and the updates are averaged in 2 bits", 1.26, 1.4, 1.26, True),
    Candidate("late_signs", "each worker steps alone, and the updates are averaged in 1 bit", 0.254, 0.32, 0.254, True),
)
"""The specs that the log may suggest. A run takes them only if the user names them."""


class Estimate(NamedTuple):
    """The formula's result for one plan. A `candidate` of None stands for torch's own exchange."""

    candidate: Candidate | None
    bytes: float
    """The bytes that leave a host in a step, including those of the buffers."""
    step: float
    """The seconds of a step."""
    efficiency: float
    """The median of the measured efficiencies."""

    @property
    def time_to_loss(self) -> float:
        """The seconds in which the plan learns as much as DDP does in one step."""
        return self.step / self.efficiency


@dataclass(frozen=True, kw_only=True)
class Workload:
    """A model, its step and its cluster.

    Example:
        >>> workload = Workload(
        ...     parameters=parameters, torch_bytes=750e6, hosts=4, computing=0.5, kernel_seconds=5e-11, rate=1e9
        ... )
        >>> best([workload.estimate(each) for each in (None, *CANDIDATES)]).candidate.spec
        'two_bits'
    """

    parameters: Sequence[Parameter]
    """The parameters that one process exchanges."""
    torch_bytes: float
    """The bytes of gradients that leave a host in a step without a plan."""
    buffer_bytes: float = 0.0
    """The bytes that leave a host in a step when DDP broadcasts the buffers. No computing hides them."""
    hosts: int
    """The hosts among which a gradient is averaged. On a single host, the processes."""
    computing: float
    """The seconds of a step without its waits."""
    kernel_seconds: float
    """The seconds that the kernels of a plan add to an exchange, for each element (`added_kernel_seconds`)."""
    shards: int = 1
    """The processes of a host that exchange different shards over the same link."""
    per_host: int = 1
    """The number of replicas on each host, if there are several hosts."""
    has_gpu_kernels: bool = False
    rate: float = FASTEST_LINK
    """The bits per second of a host's link."""
    latency: float = 0.0
    """The one-way latency, in seconds."""
    overlap: float | None = None
    """The seconds of computing during which the gradients can be sent. Default: the time of a backward pass."""

    def exchange_bytes(self, candidate: Candidate | None) -> float:
        """Return the bytes that leave a host in a step, without those of the buffers."""
        if candidate is None:
            return self.torch_bytes
        return 2 * (self.hosts - 1) / self.hosts * self.shards * sum(map(candidate.bytes_of, self.parameters))

    def estimate(self, candidate: Candidate | None) -> Estimate:
        """Predict a step with one of CANDIDATES, or with torch's own exchange for None."""
        sent = self.exchange_bytes(candidate)
        efficiency = efficiency_of(candidate, self.hosts).median
        # The kernels compete with the model for the processor, so no overlap hides them.
        kernels = 0.0 if candidate is None else self.kernel_seconds * sum(each.elements for each in self.parameters)
        broadcast = 8 * self.buffer_bytes / self.rate
        waiting = broadcast + self._exposed(candidate, 8 * sent / self.rate) + LATENCIES * self.latency
        return Estimate(candidate, sent + self.buffer_bytes, self.computing + kernels + waiting, efficiency)

    def local_times(self, candidate: Candidate) -> tuple[float, float]:
        """Return the seconds for which a local step computes, and the seconds for which it occupies the link.

        The compute time includes the traffic within a host. No trial checks this estimate, so it assumes PCIe.
        """
        sent, followers = self.exchange_bytes(candidate), self.per_host - 1
        elements = sum(each.elements for each in self.parameters)
        # Two hosts take the route `gather`, so the result consists of both messages.
        results = (2 if self.hosts == 2 else 1) * sum(map(candidate.bytes_of, self.parameters))
        if self.has_gpu_kernels:
            inner, forwarded = PCIE_RATE, 0.0
            added = GPU_LOCAL_STEP_SECONDS * elements + (results / inner if followers else 0.0)
        else:
            inner, forwarded, added = GLOO_RATE, followers * results, self.kernel_seconds * elements
        host_mean = 2 * followers / self.per_host * sum(each.bytes for each in self.parameters) / inner
        transfer = max(8 * sent / self.rate, (sent / self.shards + forwarded) / GLOO_RATE)
        return self.computing + added + self._exposed(None, host_mean), transfer

    def _exposed(self, candidate: Candidate | None, transfer: float) -> float:
        """Return the seconds of a transfer of the gradients that don't overlap with the backward pass."""
        return max(transfer - self._overlap, self._fraction_after_backward(candidate) * transfer)

    def with_measured_wait(self, candidate: Candidate | None, waiting: float) -> Workload:
        """Return this workload with the rate at which a step with `candidate` waits for `waiting` seconds."""
        sent, for_bytes = self.exchange_bytes(candidate), waiting - LATENCIES * self.latency
        if min(sent, for_bytes) <= 0:
            return replace(self, rate=FASTEST_LINK)
        last = self._fraction_after_backward(candidate) * sent
        rate = 8 * max((self.buffer_bytes + sent) / (for_bytes + self._overlap), (self.buffer_bytes + last) / for_bytes)
        return replace(self, rate=min(rate, FASTEST_LINK))

    def _fraction_after_backward(self, candidate: Candidate | None) -> float:
        """Return the fraction of the bytes that are sent after the backward pass. Embeddings are ready last."""
        sizes = [(each.bytes if candidate is None else candidate.bytes_of(each), each) for each in self.parameters]
        of_embeddings = sum(size for size, parameter in sizes if "embedding" in parameter.roles)
        return max(LAST_BYTES_FRACTION, of_embeddings / max(sum(size for size, _ in sizes), 1))

    @property
    def _overlap(self) -> float:
        return BACKWARD_FRACTION * self.computing if self.overlap is None else self.overlap


def added_kernel_seconds(has_gpu_kernels: bool, running: Candidate | None) -> float:
    """Return `Workload.kernel_seconds` for steps that were measured with the plan `running`.

    The kernels of all plans take about equally long, so the measured steps of any plan already include them.
    """
    if running is not None:
        return 0.0
    return GPU_KERNEL_SECONDS if has_gpu_kernels else CPU_KERNEL_SECONDS


def efficiency_of(candidate: Candidate | None, workers: int) -> Efficiency:
    """Return a candidate's efficiency with this number of workers. torch's own exchange has 1."""
    found = candidate and for_workers(candidate.spec, workers, depends_on_workers=candidate.has_local_steps)
    return found or Efficiency(1.0, 1.0, 1.0)


class _HasTimeToLoss(Protocol):
    @property
    def time_to_loss(self) -> float: ...


def best[Plan: _HasTimeToLoss](plans: Iterable[Plan]) -> Plan:
    """Return the best of `plans`, which go from the finest to the coarsest.

    A plan replaces the best plan before it only if its time to a loss is shorter by more than TOLERANCE.
    """
    chosen, *coarser = plans
    for plan in coarser:
        if (1 + TOLERANCE) * plan.time_to_loss < chosen.time_to_loss:
            chosen = plan
    return chosen


def plan_to_try(workload: Workload, candidates: Iterable[Candidate], time_to_loss: float) -> Estimate | None:
    """Return the estimate of the best candidate that beats `time_to_loss` by NOTABLE_FACTOR, or None."""
    estimates = map(workload.estimate, candidates)
    faster = [each for each in estimates if each.time_to_loss <= time_to_loss / NOTABLE_FACTOR]
    return best(faster) if faster else None


def are_buffers_notable(sent: float, buffer_bytes: float) -> bool:
    """Whether DDP's buffers are a notable part of the `sent` bytes, which include them."""
    return sent > NOTABLE_FACTOR * (sent - buffer_bytes)
