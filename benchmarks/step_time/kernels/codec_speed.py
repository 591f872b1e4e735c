"""Measures the generated CPU kernels of each codec beside memcpy, on a tensor that no cache of the processor holds.

Kernels run as the runtime calls them, on one thread.
"""

import time
from functools import partial

import torch

from benchmarks.step_time.kernels.calls import ELEMENTS, CodecKernels, spec_with
from benchmarks.support.results import Results, Row
from benchmarks.support.timing import Job, in_turns

RESULTS = Results.beside(__file__)
CODECS = (
    "bf16", "fp16", "fp8", "8bit", "absmax", "bagua_minmax", "modulo", "natural", "4bit", "minmax(4)", "mxfp4", "qsgd",
    "2bit", "ternary", "1bit", "signs", "topk", "randomk", "dct", "fitted(4)", "fitted(3)", "fitted(2.5)",
)  # fmt: skip
ROUNDS = 5


def processor_seconds(job: Job) -> float:
    """Return the time for which a job takes its core. Unlike the time on the clock, it excludes other processes."""
    start = time.thread_time()
    job()
    return time.thread_time() - start


def kernel_seconds(codec: str) -> Row:
    kernels = CodecKernels(codec, ELEMENTS)
    jobs = {"memcpy": kernels.memcpy, "encode": kernels.job("encode"), "decode": kernels.job("decode")}
    return {"elements": ELEMENTS} | in_turns(jobs, ROUNDS, processor_seconds)


def measure() -> None:
    torch.set_num_threads(1)
    for codec in CODECS:
        RESULTS.measure(partial(kernel_seconds, codec), spec_with(codec), codec=codec)
