"""With a default plan, the weak slices of a parameter get their gradients, whatever its shape. A property test."""

import random
from itertools import product
from math import prod

import loops
import pytest
import torch
import torch.distributed as dist
from pool import Pool
from weak_rows import Weights

import relaxc
from relaxc.plan.equilibration import NORM_BYTES, PERIOD

Shape = tuple[int, ...]
GAP, WARM_UP, STEPS = 10_000, 2 * PERIOD + 6, 60
ELEMENTS = 20_000
"""The size of a shape with a large dimension. It has several blocks of the codec."""
KNOWN = [(48, 24, 16), (32, 16, 32), (1, 8, 48, 64), (1, 8, 2500), (4, 8, 24, 24), (40, 1, 24, 16)]
"""Stacked heads, a Conv1d with long kernels, three grids, and a depthwise convolution."""


def draw_shape(kinds: tuple[str, ...], draw: random.Random) -> Shape:
    """Return a shape whose sizes are of the `kinds` "one", "small" and "large"."""
    sizes = [draw.randint(2, 6) if kind == "small" else 1 for kind in kinds]
    large = (ELEMENTS / prod(sizes)) ** (1 / max(kinds.count("large"), 1))
    return tuple(
        max(round(large * draw.uniform(0.7, 1.4)), 2) if kind == "large" else size
        for kind, size in zip(kinds, sizes, strict=True)
    )


def shapes(dimensions: int, count: int) -> list[Shape]:
    """Return up to `count` shapes, each with another order of the kinds of sizes."""
    draw = random.Random(dimensions)
    orders = [kinds for kinds in product(("one", "small", "large"), repeat=dimensions) if set(kinds) != {"one"}]
    return [draw_shape(kinds, draw) for kinds in draw.sample(orders, min(count, len(orders)))]


def errors_of_weak_slices(rank: int, workers: int, spec: str, all_shapes: list[Shape]) -> dict[str, float]:
    """Return for each shape and axis the relative error of the weak slices' means, summed over STEPS steps.

    A single step can't show whether they get nothing, or only noise that error feedback makes up for.
    """
    weak, draw = {}, torch.Generator().manual_seed(0)
    for shape in all_shapes:
        for axis, size in ((axis, size) for axis, size in enumerate(shape) if size > 1):
            is_weak = torch.randperm(size, generator=draw) < size // 2
            weak[f"axis {axis} of {shape}"] = is_weak.view(size, *[1] * (len(shape) - axis - 1)).expand(shape)
    module = Weights(**{name: torch.zeros(mask.shape) for name, mask in weak.items()})
    model = relaxc.DistributedDataParallel(module, spec=loops.plan(spec))
    sizes = {name: torch.where(mask, 1 / GAP, 1.0) for name, mask in weak.items()}
    exact, sent = ({name: torch.zeros(mask.shape) for name, mask in weak.items()} for _ in range(2))
    draw.manual_seed(1 + rank)
    for step in range(WARM_UP + STEPS):
        given = {name: size * torch.randn(size.shape, generator=draw) for name, size in sizes.items()}
        model.zero_grad()
        model(given).backward()
        for name, parameter in module.named_parameters() if step >= WARM_UP else ():
            exact[name] += given[name] / workers
            sent[name] += parameter.grad
    for total in exact.values():
        dist.all_reduce(total)
    return {
        name: float((sent[name] - exact[name])[mask].norm() / exact[name][mask].norm()) for name, mask in weak.items()
    }


@pytest.mark.optimized
@pytest.mark.parametrize(
    "all_shapes",
    [
        pytest.param(KNOWN, id="known"),
        pytest.param([shape for dimensions in range(2, 6) for shape in shapes(dimensions, 4)], id="some"),
        *(pytest.param(shapes(n, 3**n), id=f"all with {n} dimensions", marks=pytest.mark.slow) for n in range(2, 6)),
    ],
)
def test_the_weak_half_along_any_axis_gets_its_gradients(pool: Pool, all_shapes: list[Shape]) -> None:
    errors = pool.run(errors_of_weak_slices, 2, "two_bits", all_shapes)[0]
    assert not {name: error for name, error in errors.items() if not error <= 0.25}


def norms_of(_rank: int, _workers: int, all_shapes: list[Shape]) -> list[int]:
    """Return the number of norms of each shape. A state has two exponents for each."""
    relaxed = loops.attach("two_bits", Weights(**{f"p{n}": torch.zeros(shape) for n, shape in enumerate(all_shapes)}))
    state = relaxed.state_dict()
    relaxed.detach()
    return [len(state[f"scales/grad/p{n}/rank0"]) // 2 for n in range(len(all_shapes))]


def test_a_dimension_of_size_1_adds_no_norms(pool: Pool) -> None:
    drawn = [shape for dimensions in range(2, 6) for shape in shapes(dimensions, 30)]
    given = [shape for shape in (*KNOWN, *drawn) if sum(size > 1 for size in shape) > 1]
    squeezed = [tuple(size for size in shape if size > 1) for shape in given]
    assert pool.run(norms_of, 1, given) == pool.run(norms_of, 1, squeezed)


def bits_of_an_element(_rank: int, _workers: int, shape: Shape) -> float:
    relaxed = loops.attach("two_bits", model := Weights(grid=torch.zeros(shape)))
    for _ in range(PERIOD):
        model({"grid": torch.ones(shape)}).backward()
        loops.idle_step(relaxed)
    sent = relaxed.stats()["bytes_sent"]
    relaxed.detach()
    return 8 * sent / PERIOD / prod(shape)


@pytest.mark.optimized
@pytest.mark.parametrize(
    ("shape", "norms"), [((1, 4, 256, 256), 1 / 128), ((4, 4, 128, 128), 1 / 100), ((1, 8, 20_000), 1 / 8)]
)
def test_a_grid_sends_few_norms(pool: Pool, shape: Shape, norms: float) -> None:
    """`norms` is their number for each element. The first PERIOD steps measure them twice."""
    found, of_matrix = (pool.run(bits_of_an_element, 2, each)[0] for each in (shape, (256, prod(shape) // 256)))
    assert found < of_matrix + 2 * 8 * NORM_BYTES * norms / PERIOD


def means_after_a_spike(rank: int, workers: int, spike: float) -> list[float]:
    model = relaxc.DistributedDataParallel(Weights(stack=torch.zeros(8, 24, 16)), spec=loops.plan("two_bits"))
    draw, ratios = torch.Generator().manual_seed(0), []
    for step in range(5):
        given = torch.randn(workers, 8, 24, 16, generator=draw)
        given[0, 0] *= 1 if step else spike
        model.zero_grad()
        model({"stack": given[rank]}).backward()
        ratios.append(float(model.module.stack.grad.norm() / given.mean(0).norm()))
    return ratios


@pytest.mark.parametrize("spike", [1e2, 1e4, 1e6])
def test_a_spike_in_one_matrix_of_a_stack_stays_out_of_the_later_means(pool: Pool, spike: float) -> None:
    assert max(pool.run(means_after_a_spike, 2, spike)[0]) < 1.5
