"""Measures generated CPU kernels beside the same formula in eager PyTorch and in torch.compile, on one thread."""

from functools import partial

import torch

from benchmarks.step_time.kernels import formulas
from benchmarks.step_time.kernels.calls import ELEMENTS, INPUTS, CodecKernels, spec_with
from benchmarks.support.results import Results, Row
from benchmarks.support.timing import in_turns

RESULTS = Results.beside(__file__)
ROUNDS = 3
FORMULAS = {
    "bf16": {"encode": formulas.cast(torch.bfloat16), "decode": formulas.cast(torch.float32)},
    "8bit": {
        "encode": formulas.minmax_encode,
        "decode": formulas.minmax_decode,
        "encode_with_feedback": formulas.minmax_with_residual,
        "average": formulas.minmax_average,
    },
    "1bit": {
        "encode": formulas.sign_encode,
        "decode": formulas.sign_decode,
        "encode_with_feedback": formulas.signs_with_residual,
    },
    "topk": {"encode": formulas.top},
}


def arguments_of(codec: str, kernel: str, ours: CodecKernels) -> list[torch.Tensor]:
    """Return the tensors that the formula of a kernel takes: the value and its residual, or the fields of messages."""
    if messages := {"decode": 1, "average": INPUTS}.get(kernel):
        return [field for _ in range(messages) for field in FORMULAS[codec]["encode"](ours.tensor)]
    return [ours.tensor] if kernel == "encode" else [ours.tensor, ours.residual]


def kernel_seconds(codec: str, kernel: str) -> Row:
    ours, formula = CodecKernels(codec, ELEMENTS), FORMULAS[codec][kernel]
    arguments = arguments_of(codec, kernel, ours)
    results = [torch.empty_like(result) for result in formula(*arguments)]
    if kernel == "encode_with_feedback":
        results[-1] = ours.residual
    jobs = {
        "memcpy": ours.memcpy,
        "relaxc": ours.job(kernel),
        "eager": partial(formula, *arguments),
        "compiled": formulas.compiled(formula, arguments, results),
    }
    return in_turns(jobs, ROUNDS)


def measure() -> None:
    torch.set_num_threads(1)
    for codec, kernels in FORMULAS.items():
        for kernel in kernels:
            RESULTS.measure(partial(kernel_seconds, codec, kernel), spec_with(codec), codec=codec, kernel=kernel)
