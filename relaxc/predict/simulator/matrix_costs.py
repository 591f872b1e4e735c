"""Estimates the run time of matrix functions from their FLOP counts."""

from collections.abc import Sequence
from dataclasses import dataclass
from math import prod

from relaxc.plan import newton_schulz
from relaxc.plan.extents import size_of
from relaxc.plan.manifest import FusedKernelPlan
from relaxc.plan.parameters import Parameter
from relaxc.plan.schedule.matrix_batches import CHOLESKY_PASSES, THIN_RATIO, batches_of, is_batched
from relaxc.predict import host_rates


@dataclass(frozen=True)
class OperationCost:
    fixed: float
    seconds_per_operation: float

    def at(self, operations: float) -> float:
        return self.fixed + self.seconds_per_operation * operations


@dataclass(frozen=True)
class MatrixCosts:
    """The costs of torch's calls for one matrix or one batch in f32, in seconds."""

    call: OperationCost
    """Each call, with one operation per element of its arguments and its result. The other costs come on top."""
    product: OperationCost
    """A product, by its floating-point operations."""
    qr: OperationCost
    """`orthonormal`, by the operations of a Householder QR decomposition that forms Q."""
    svd: OperationCost
    """`singular`, by the operations of a thin SVD."""
    cholesky: OperationCost | None = None
    """A pass of Cholesky QR on a batch, by the operations of its triangular solve. It is None for a CPU."""

    @property
    def has_batches(self) -> bool:
        return self.cholesky is not None

    def seconds(self, kernel: FusedKernelPlan, members: Sequence[Parameter]) -> float:
        """Return the time of a function of matrices for the parameters of a bucket or of a cohort."""
        batches = batches_of(kernel, members) if self.has_batches and is_batched(kernel) else ([p] for p in members)
        return 0.0 if kernel.writes_scalars else sum(self._of_batch(kernel, each[0], len(each)) for each in batches)

    def _of_batch(self, kernel: FusedKernelPlan, parameter: Parameter, count: int) -> float:
        plan = kernel.matrix
        assert plan is not None
        rows, columns = size_of(parameter, kernel.extent)
        sizes = [size_of(parameter, argument.extent) for argument in plan.arguments]
        seconds = self.call.at(count * (rows * columns + sum(map(prod, sizes))))
        short, long = sorted(sizes[0]) if sizes else (0, 0)
        match plan.function:
            case "@":
                inner = sizes[0][0 if plan.arguments[0].is_transposed else 1]
                return seconds + self.product.at(2 * rows * inner * columns)
            case "orthonormal" if self.cholesky is not None and long >= THIN_RATIO * short:
                work = count * long * short**2
                products = (CHOLESKY_PASSES + 2) * self.product.at(2 * work)  # Two products check the result.
                return seconds + products + CHOLESKY_PASSES * self.cholesky.at(work)
            case "orthonormal":
                return seconds + count * self.qr.at(4 * short**2 * (long - short / 3))
            case "singular":
                return seconds + count * self.svd.at(short**2 * (6 * long + 20 * short))
            case "newton_schulz":
                of_step = 2 * self.product.at(2 * count * long * short**2) + self.product.at(2 * count * short**3)
                return seconds + newton_schulz.STEPS * of_step
        return seconds


CPU_MATRICES = MatrixCosts(
    OperationCost(30e-6, 1.5e-9),
    OperationCost(4e-6, 1 / 80e9),
    OperationCost(250e-6, 1 / 8e9),
    OperationCost(250e-6, 1 / 30e9),
)
"""The rates are fitted to the processor time of one x86 core, for matrices of up to 768 x 3072 elements."""
GPU_MATRICES = MatrixCosts(
    OperationCost(host_rates.GPU_OPERATOR_SECONDS, 4 / host_rates.GPU_MEMORY_RATE),
    OperationCost(host_rates.GPU_LAUNCH_SECONDS, 1 / host_rates.GPU_PRODUCT_FLOPS),
    OperationCost(host_rates.GPU_QR_SECONDS, 1 / host_rates.GPU_DECOMPOSITION_FLOPS),
    OperationCost(host_rates.GPU_SVD_SECONDS, 1 / host_rates.GPU_DECOMPOSITION_FLOPS),
    OperationCost(host_rates.GPU_CHOLESKY_SECONDS, 1 / host_rates.GPU_CHOLESKY_FLOPS),
)
