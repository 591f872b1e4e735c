import re
from dataclasses import replace

import jinja2
import manual_codecs as codecs
import pytest
from cases import one_in
from kernel_cases import FUSED_KERNELS, MEAN, MIX, PLAIN, ROUTES, SELECTING, by_routes, of_specs
from launch_sizes import blocks_of, message_bytes

from relaxc.base.resources import folder
from relaxc.compiler.codegen import cuda
from relaxc.compiler.codegen.cuda import emit_cuda
from relaxc.compiler.codegen.exchange_kernels import build_kernel
from relaxc.compiler.codegen.kernel_ir import BlockKernel
from relaxc.compiler.codegen.program_kernels import build_fused_kernel
from relaxc.compiler.ir.program import Codec
from relaxc.plan.manifest import SCRATCH_ROUNDED, LaunchPlan
from relaxc.plan.message_layout import Layout

KEEP, REDUCE, DECODE = ROUTES[:3]


def kernel(codec: Codec, route=KEEP, dtype: str = "f32") -> BlockKernel:
    return build_kernel("k", codec, route, dtype)


def launch(made: BlockKernel) -> LaunchPlan:
    return emit_cuda([made])[1][0]


def source(made: BlockKernel) -> str:
    return emit_cuda([made])[0]


# --- the text


def test_the_source_depends_on_the_kernels_only():
    kernels = by_routes()
    assert emit_cuda(kernels) == emit_cuda(kernels)
    assert emit_cuda([]) == (emit_cuda([])[0], ())
    assert emit_cuda([])[0].count("#include") == 1


@pytest.mark.slow
def test_every_line_of_code_is_readable():
    text, launches = emit_cuda(of_specs())
    assert max(len(line) for line in text.splitlines() if not line.startswith("//")) <= 130
    assert "\t" not in text
    assert "\n\n\n" not in text
    assert not re.search(r"[{;]\n\n", text)
    assert [one.symbol for one in launches] == re.findall(r"(\w+)\(relaxrt_cuda_call call\) \{", text)


def test_generated_code_includes_only_relaxrt_and_no_system_header():
    assert re.findall(r"#include (.*)", source(kernel(codecs.everything()))) == ['"relaxrt/cuda/kernel.h"']
    waiting, seen = ["relaxrt/cuda/kernel.h"], set()
    while waiting:
        name = waiting.pop()
        seen.add(name)
        text = (folder("runtime") / name).read_text()
        found = re.findall(r'#include (["<].*[">])', text)
        assert {i for i in found if i[0] == "<"} <= {"<cstdint>"}
        assert ("<cstdint>" in found) == (name == "relaxrt/integers.h")
        waiting += {i[1:-1] for i in found if i[0] == '"'} - seen
    assert not any(name.startswith("relaxrt/cpu/") for name in seen)


def test_an_operation_without_a_template_is_an_error():
    made = kernel(codecs.minmax(8))
    object.__setattr__(made.main.values[-1], "op", "magic")
    with pytest.raises(jinja2.UndefinedError):
        emit_cuda([made])


@pytest.mark.slow
def test_the_source_has_no_contraction_and_no_host_synchronization():
    text = emit_cuda(of_specs(("f32",)))[0]
    assert "fma" not in text
    assert "cudaDevice" not in text


# --- one pass over memory


def reads(text: str, name: str) -> int:
    return len(re.findall(rf"relaxrt::(?:load_elements|load_message|unpack(?:_one)?<\d>)\((?:tile, )?{name}\b", text))


@pytest.mark.parametrize("codec", [codecs.minmax(8), codecs.absmax(4), codecs.onebit(512), codecs.modulo(8)])
def test_an_encoder_reads_each_operand_once(codec):
    text = source(kernel(codec))
    assert reads(text, "value_p0") == 1
    assert reads(text, "residual_p1") == 1


def test_the_sum_of_many_messages_stays_in_registers():
    text = source(kernel(codecs.minmax(8), REDUCE))
    assert reads(text, "in2") == 1
    assert "total_here[j] = " in text
    assert " total[" not in text


def test_messages_that_are_decoded_as_a_whole_are_summed_in_scratch():
    assert "relaxrt::store_scratch(tile, total, total_here)" in source(kernel(codecs.topk(0.1, 512), REDUCE))
    assert not cuda.sums_in_registers(kernel(codecs.topk(0.1, 512), REDUCE))
    assert not cuda.sums_in_registers(kernel(codecs.dct(), MEAN))
    assert not cuda.sums_in_registers(kernel(codecs.minmax(8), KEEP))
    assert cuda.sums_in_registers(kernel(codecs.minmax(8), MIX))


def test_kernels_without_shared_data_have_no_barrier():
    assert "__sync" not in source(kernel(codecs.minmax(8), DECODE))
    assert "__shared__" not in source(kernel(codecs.minmax(8), DECODE))
    assert "__syncwarp" in source(kernel(codecs.minmax(8), KEEP))
    assert "__syncthreads" in source(kernel(codecs.minmax(8, 4096), KEEP))


# --- kernel launch configuration


@pytest.mark.parametrize(
    ("block", "dtype", "groups", "threads", "run"),
    [
        (512, "f32", 4, 32, 4), (512, "bf16", 4, 32, 8), (4096, "f32", 1, 256, 4), (7, "f16", 64, 2, 4),
        (1, "f64", 128, 1, 4), (1000, "f32", 1, 128, 4), (96, "bf16", 8, 4, 4), (32, "f32", 64, 2, 4),
    ],
)  # fmt: skip
def test_the_number_of_threads_follows_the_block(block, dtype, groups, threads, run):
    made = kernel(codecs.minmax(8, block), KEEP, dtype)
    assert f"GROUPS = {groups}, THREADS = {threads}, RUN = {run};" in source(made)
    assert (launch(made).groups, launch(made).threads) == (groups, groups * threads)


def test_a_selection_has_a_whole_warp_even_for_a_short_block():
    made = launch(kernel(codecs.topk(3, 7)))
    assert (made.groups, made.threads) == (1, 32)


@pytest.mark.parametrize("codec", one_in(2, [*PLAIN, *SELECTING]), ids=lambda c: c.text)
@pytest.mark.parametrize("dtype", ["f32", "f64"])
def test_message_sizes_equal_those_of_the_layout(codec, dtype):
    made, real = launch(kernel(codec, KEEP, dtype)), 8 if dtype == "f64" else 4
    for elements in (0, 1, 7, 511, 512, 513, 4099, 70001):
        assert message_bytes(made, elements) == codec.layout.bytes_of(elements, real)
        block = codec.layout.block_of(elements)
        assert blocks_of(made, elements) == -(-elements // block)


def test_an_empty_segment_has_a_block_if_the_kernel_stores_a_norm():
    norms, clipped = (next(c for c in FUSED_KERNELS if c.name == name) for name in ("norms", "clipped"))
    assert blocks_of(launch(build_fused_kernel("k", norms.body, norms.fused_kernel, "f32").kernel), 0) == 1
    assert blocks_of(launch(build_fused_kernel("k", clipped.body, clipped.fused_kernel, "f32").kernel), 0) == 0
    assert blocks_of(launch(kernel(codecs.topk(0.1))), 0) == 0
    assert blocks_of(launch(kernel(codecs.topk(0.1))), 5) == 1


def test_scratch_is_in_shared_memory_unless_it_is_too_large():
    assert launch(kernel(codecs.minmax(8, 4096))).scratch_per_element == 0
    assert launch(kernel(codecs.minmax(8, 4096), KEEP, "f64")).scratch_per_element == 2 * 8
    whole = launch(kernel(replace(codecs.minmax(4), layout=Layout(0, codecs.minmax(4).layout.fields, "tensor"))))
    assert whole.scratch_per_element == 3 * 4  # the value to encode, the residual, the levels
    assert whole.scratch_bytes(17) == 12 * 2 * SCRATCH_ROUNDED
    assert whole.scratch_bytes(0) == 0
    assert launch(kernel(codecs.minmax(8), DECODE)).scratch_bytes(512) == 0


def test_a_top_of_few_elements_has_few_bins():
    assert "top_k_shared<8> selecting" in source(kernel(codecs.topk(0.1, 512)))
    assert "top_k_shared<11> selecting" in source(kernel(codecs.topk(0.1, 4096)))
    assert "top_k_shared<11> selecting" in source(kernel(codecs.topk(0.1)))
