"""Low-rank exchanges, as in PowerSGD (Vogels et al., 2019): all-reduces two small factors instead of each matrix.

An exchange has three steps. M is the value of a parameter plus its residual, as a matrix:

1. `first_pass` computes P = M Q with the Q of the previous exchange, and P is all-reduced.
2. `second_pass` orthonormalizes P and computes Q = M' P, and Q is all-reduced.
3. `complete` writes P Q' to the exchange buffer, and keeps Q and the new residual.

reference/exchange.py defines the result.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import torch

from relaxc.kinds import ExchangeKind
from relaxc.manifest import ProgramPlan
from relaxc.protocol.low_rank import Factors, factors_of, first_q
from relaxc.protocol.parameters import Parameter
from relaxc.schedule.routes import Range
from relaxc.schedule.transfers import TransferSchedule
from relaxc.training.exchange.buffers import BucketMemory
from relaxc.training.exchange.kernel_calls import BoundBucket
from relaxc.training.exchange.messages import sum_piece

LARGEST_EXPONENT = 120
SLICE = 1 << 21
"""The number of elements that are checked for finiteness at once. This limits the size of the temporary tensors."""
SAFE = 1e30
"""The bound on the elements of Q below which the residual needs no check for non-finite values. P Q' can't overflow
then, and a NaN or infinity on any worker would have propagated to Q."""


def start_factors(program: ProgramPlan, memory: BucketMemory, members: tuple[Parameter, ...], seed: int) -> None:
    """Set Q to its first value, which is random and equal on all workers."""
    for transfer, factors in zip(program.transfers, memory.factors, strict=True):
        if not transfer.exchange.rank:
            continue
        for parameter in members:
            q = factors.view(parameter.number)
            q.copy_(torch.from_numpy(first_q(seed, transfer.exchange.encoding_id, parameter.number, q.numel())))


@dataclass(frozen=True)
class _Matrix:
    """One parameter as a matrix."""

    factors: Factors
    shape: torch.Size
    stride: tuple[int, ...]
    """The stride of the parameter. The elements of `buffer` are in the same memory order."""
    buffer: torch.Tensor
    """The exchange buffer: the value before the exchange, and the result after it."""
    residual: torch.Tensor
    """Without elements if the exchange has no error feedback."""
    last_q: torch.Tensor
    """The Q of the previous exchange."""
    p: torch.Tensor
    q: torch.Tensor
    squares: torch.Tensor
    """This parameter's column of `SquaredErrors.sums`."""

    def _as_matrix(self) -> torch.Tensor:
        return self._shaped(self.buffer).reshape(self.factors.rows, self.factors.columns)

    def _shaped(self, flat: torch.Tensor) -> torch.Tensor:
        return flat.as_strided(self.shape, self.stride)

    def first_pass(self) -> None:
        if self.residual.numel():
            self.buffer.add_(self.residual)
        torch.mm(self._as_matrix(), self.last_q.view_as(self.q), out=self.p)

    def second_pass(self, workers: int) -> None:
        self.p.mul_(1 / workers)
        self.p.copy_(orthonormal(self.p))
        torch.mm(self._as_matrix().T, self.p, out=self.q)

    def complete(self, workers: int, is_sum: bool, measures: bool) -> None:
        self.q.mul_(1 / workers)
        if measures:
            error = torch.addmm(self._as_matrix(), self.p, self.q.T, alpha=-1).norm()
            self.squares.copy_(torch.stack([error, self.buffer.norm()]).square())
        largest = self.q.abs().max()
        last_q = self.last_q.view_as(self.q)
        last_q.copy_(torch.where(torch.isfinite(largest) & (largest > 0), self.q * _scale(largest), last_q))
        if not self.residual.numel():
            self._write_product()
        elif self.q.is_cpu and bool(largest < SAFE):
            self.residual.copy_(self.buffer)
            self._write_product()
            self.residual.sub_(self.buffer)
        else:  # reading `largest` would wait for the GPU
            self._write_product_and_finite_residual()
        if is_sum:
            self.buffer.mul_(workers)

    def _write_product(self) -> None:
        """Write P Q' to the exchange buffer."""
        shaped = self._shaped(self.buffer)
        if shaped.is_contiguous():
            torch.mm(self.p, self.q.T, out=shaped.view(self.factors.rows, self.factors.columns))
        else:
            shaped.copy_((self.p @ self.q.T).view(self.shape))

    def _write_product_and_finite_residual(self) -> None:
        """Write P Q' and the new residual. An element keeps its old residual if the new residual is not finite."""
        error = self.buffer.clone()
        self._write_product()
        error.sub_(self.buffer)
        for new, old in zip(torch.split(error, SLICE), torch.split(self.residual, SLICE), strict=True):
            old.copy_(torch.where(torch.isfinite(new), new, old))


def _scale(largest: torch.Tensor) -> torch.Tensor:
    """Return the power of two that brings the largest element of Q between 1/2 and 1, so that products stay finite."""
    clamped = largest.clamp(2.0 ** -(LARGEST_EXPONENT + 1), 2.0 ** (LARGEST_EXPONENT - 1))
    return torch.frexp(clamped).mantissa / clamped


def orthonormal(p: torch.Tensor) -> torch.Tensor:
    """Return an orthonormal basis of the columns of `p`, or NaN if an element of `p` is not finite."""
    is_finite = torch.isfinite(p).all()
    basis: torch.Tensor = torch.linalg.qr(torch.where(is_finite, p, 0.0))[0]
    return torch.where(is_finite, basis, torch.nan)


class LowRank:
    """The low-rank exchange of one bucket. All matrices of the bucket are sent together."""

    def __init__(self, bucket: BoundBucket, number: int, schedule: TransferSchedule) -> None:
        exchange = bucket.program.transfers[number].exchange
        self._workers = bucket.bucket.workers
        self._is_sum = exchange.kind == ExchangeKind.SUM
        self._errors = bucket.errors_of(number)
        self._matrices = tuple(_matrices(bucket, number, exchange.rank))
        self.p = _flat_tensor([m.p for m in self._matrices])
        self.q = _flat_tensor([m.q for m in self._matrices])
        self.second_job = bucket.engine.make_exchange([sum_piece(bucket.number, schedule, self.q, position=1)])
        """The C++ runtime's job that all-reduces Q."""
        self.same_job: Sequence[tuple[int, LowRank]] = ()
        """The buckets whose P was all-reduced in the same job, with their numbers. Their second passes run one after
        the other, in the same order on all workers."""
        self.iteration = 0
        self.in_flight = self.second_pass_done = False

    def first_pass(self, iteration: int) -> None:
        self.iteration = iteration
        self.in_flight = True
        self.second_pass_done = False
        for matrix in self._matrices:
            matrix.first_pass()

    def second_pass(self) -> None:
        self.second_pass_done = True
        for matrix in self._matrices:
            matrix.second_pass(self._workers)

    def complete(self) -> None:
        self.in_flight = False
        measures = self._errors.is_due(self.iteration)
        for matrix in self._matrices:
            matrix.complete(self._workers, self._is_sum, measures)


def _matrices(bucket: BoundBucket, number: int, rank: int) -> Iterator[_Matrix]:
    """Yield the parameters that have elements. Their P follow one another in memory, and so do their Q."""
    memory = bucket.memory
    errors = bucket.errors_of(number)
    members = [(p, f) for p in bucket.members if (f := factors_of(p.shape, rank)).rank]
    like = memory.factors[number].tensor
    all_p = like.new_zeros(sum(f.p for _, f in members))
    all_q = like.new_zeros(sum(f.q for _, f in members))
    at_p = at_q = 0
    for parameter, f in members:
        tensor = bucket.sources[parameter.number].local
        flats = memory.exchange_buffers[number][0], memory.residuals[number].worker, memory.factors[number]
        buffer, residual, last_q = (flat.view(parameter.number) for flat in flats)
        yield _Matrix(
            f,
            tensor.shape,
            tensor.stride(),
            buffer,
            residual,
            last_q,
            all_p[at_p : at_p + f.p].view(f.rows, f.rank),
            all_q[at_q : at_q + f.q].view(f.columns, f.rank),
            errors.sums[:, errors.column(Range(parameter.number, 0, parameter.elements))],
        )
        at_p, at_q = at_p + f.p, at_q + f.q


def _flat_tensor(parts: list[torch.Tensor]) -> torch.Tensor:
    """Return the flat tensor of which `parts` are consecutive views."""
    return parts[0].as_strided((sum(part.numel() for part in parts),), (1,), 0)
