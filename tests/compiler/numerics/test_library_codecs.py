"""What quadratic and two_means keep of gradients, and fp8 and mxfp4 against other implementations of their formats."""

from functools import cache

import numpy as np
import pytest
import torch
from references.harness import codes
from torch import Tensor
from torch.nn.functional import cross_entropy, layer_norm, scaled_dot_product_attention
from verified_programs import to_program

from relaxc.compiler import pipeline
from relaxc.compiler.ir.program import Codec, exchanges
from relaxc.compiler.numerics.codecs import decode, encode
from relaxc.compiler.numerics.contraction import heavy_tailed_sample
from relaxc.compiler.syntax.diagnostics import Source

HEAVY_TAILED = torch.from_numpy(heavy_tailed_sample())


@cache
def codec(written: str) -> Codec:
    spec = pipeline.to_spec(Source("spec", f"relax gradients {{ compress = {written} }}"), {})
    return next(e.codec for e in exchanges(to_program(spec).bodies[0].statements) if e.codec)


def round_trip(written: str, x: Tensor) -> Tensor:
    message = encode(codec(written), x.flatten().numpy())
    return torch.from_numpy(decode(codec(written), message, x.numel(), np.float32)).view(x.shape)


def lost_fraction(written: str, x: Tensor) -> float:
    return float((x - round_trip(written, x)).square().sum() / x.square().sum())


@cache
def fused_gradients(width: int) -> Tensor:
    """Return the gradients of a new attention layer for 20 batches, with the shape (20, width, 3 * width).

    As in GPT-2, each row of the weight has the columns of queries, keys and values.
    """
    generator = torch.Generator().manual_seed(0)
    embedding = 0.02 * torch.randn(64, width, generator=generator)
    fused = (0.02 * torch.randn(width, 3 * width, generator=generator)).requires_grad_()
    frequencies = 1 / torch.arange(1.0, 65)
    gradients = []
    for _ in range(20):
        tokens = torch.multinomial(frequencies, 4 * 33, replacement=True, generator=generator).view(4, 33)
        hidden = layer_norm(embedding[tokens[:, :-1]], (width,))
        queries, keys, values = (hidden @ fused).view(4, 32, 3, 4, -1).permute(2, 0, 3, 1, 4)
        attended = scaled_dot_product_attention(queries, keys, values, is_causal=True)
        logits = (hidden + attended.transpose(1, 2).flatten(2)) @ embedding.T
        gradients += torch.autograd.grad(cross_entropy(logits.flatten(0, 1), tokens[:, 1:].flatten()), fused)
    return torch.stack(gradients)


def with_error_feedback(written: str, gradients: Tensor) -> Tensor:
    residual, sent = torch.zeros_like(gradients[0]), []
    for gradient in gradients:
        sent.append(round_trip(written, gradient + residual))
        residual += gradient - sent[-1]
    return torch.stack(sent)


def moved_by_adam(gradients: Tensor) -> Tensor:
    weight = torch.zeros_like(gradients[0])
    optimizer = torch.optim.Adam([weight], eps=1e-12)
    for gradient in gradients:
        weight.grad = gradient
        optimizer.step()
    return weight


@pytest.mark.parametrize(("width", "least"), [(80, 0.93), (96, 0.97), (160, 0.97)])
def test_queries_and_keys_learn_beside_values_with_4bit(width: int, least: float) -> None:
    """With a width of 80, some blocks of 32 still have both keys and values."""
    gradients = fused_gradients(width)
    exact = moved_by_adam(gradients)[:, : 2 * width]

    def progress(written: str) -> float:
        moved = moved_by_adam(with_error_feedback(written, gradients))[:, : 2 * width]
        return float((moved * exact).sum() / exact.square().sum())

    assert progress("quadratic") > least
    assert progress("minmax(4, 512)") < 0.8


@pytest.mark.parametrize("values", ["heavy tails", "gradients"])
def test_2bit_keeps_more_than_it_loses_and_more_than_1bit(values: str) -> None:
    x = HEAVY_TAILED if values == "heavy tails" else fused_gradients(96)
    assert lost_fraction("two_means(64)", x) < 0.3 and 0.5 < lost_fraction("1bit", x) < lost_fraction("minmax(2)", x)


def test_2bit_is_as_good_as_the_best_four_levels_for_normal_values() -> None:
    """The quantizer of Lloyd and Max loses 0.1175."""
    assert lost_fraction("two_means(64)", torch.randn(2**16, generator=torch.Generator().manual_seed(0))) < 0.125


@pytest.mark.parametrize(
    ("written", "bits"), [("quadratic", 4.5), ("two_means(64)", 2.5), ("fp8", 8.0625), ("mxfp4", 4.25)]
)
def test_bits_for_an_element_and_the_same_result_at_each_scale(written: str, bits: float) -> None:
    assert 8 * codec(written).layout.bytes_of(1024) == 1024 * bits
    for scale in (2.0**-80, 2.0**80):
        assert torch.equal(round_trip(written, HEAVY_TAILED * scale), round_trip(written, HEAVY_TAILED) * scale)
    assert not round_trip(written, torch.zeros(100)).any()


@pytest.mark.parametrize("written", ["quadratic", "two_means(64)", "fp8", "mxfp4"])
@pytest.mark.parametrize("overflow", [torch.inf, -torch.inf, torch.nan])
def test_an_overflow_reaches_the_receiver(written: str, overflow: float) -> None:
    assert not round_trip(written, torch.tensor([1.0, overflow, 0.0])).isfinite().all()


def test_fp8_sends_the_bytes_of_torch() -> None:
    """The values are all numbers of the format, the ties between them, and the neighbours of the ties."""
    numbers = torch.arange(127, dtype=torch.uint8).view(torch.float8_e4m3fn).float()
    ties = (numbers[1:] + numbers[:-1]) / 2
    sizes = torch.cat([numbers[1:], ties, ties.nextafter(numbers[1:]), ties.nextafter(numbers[:-1])])
    for x in (sizes, -sizes):
        expected = x.to(torch.float8_e4m3fn)
        assert encode(codec("fp8"), x.numpy())[4:] == expected.view(torch.uint8).numpy().tobytes()  # after the scale
        assert torch.equal(round_trip("fp8", x), expected.float())


def test_mxfp4_equals_a_search_in_the_table_of_the_format() -> None:
    quarters = torch.arange(32) / 4  # all numbers of E2M1, the ties between them, and values above 6
    x = torch.cat([quarters, -quarters, quarters * 2.0**-130, HEAVY_TAILED, HEAVY_TAILED[:45] * 1e30])
    assert torch.equal(round_trip("mxfp4", x).double(), codes.mxfp4(x.double()))
