"""The count of a plan's memory against torch's allocator, and the warning about large blocks at attach."""

import gc
import io
from unittest.mock import patch

import fixed_gradients
import gpu
import pytest
import torch
from families import Training
from gpu_memory import Weights, added_bytes
from log_lines import warned
from matrix_specs import QUANTIZED
from pool import Pool

import relaxc
from relaxc.compiler import pipeline
from relaxc.errors import ModelError
from relaxc.plan.schedule.memory_use import count_memory
from relaxc.predict.traffic import bytes_per_parameter, gpt2_parameters

MODEL = gpt2_parameters(layers=2, width=256, tokens=20_000, positions=256)
"""6.8 million elements. The embedding is large enough to be decoded chunk by chunk."""
LATE = "relax gradients { compress = 4bit, delay = 1, compensate = none }"
WHOLE_BATCHES = "algorithm a { weight -= unit_columns(weight + mean(grad)) } relax with a"
STREAMING = "relax with streaming_diloco { period = 4, late = 1, momentum = 0.5 }"
STEPS = {"topk": 50, "relax with late_updates": 66}
"""These specs reach their peak late: when topk measures the compression error, and when `emphasis` is recomputed."""


def measured(rank: int, workers: int, spec: str) -> tuple[float, float]:
    return added_bytes(rank, workers, spec, MODEL, steps=STEPS.get(spec, 8))


@pytest.mark.parametrize(
    "spec",
    [
        "four_bits",
        "three_bits",
        "compress=4bit,equilibrate=32",
        LATE,
        "compress=4bit,delay=1",
        "relax with late_updates",
        "relax updates { every = 2 }",
        "relax updates { every = 2, compress = 4bit }",
        STREAMING,
        "swarm",
        "choco",
        "relax with one_bit_adam { warmup = 2 }",
        "topk",
        pytest.param(QUANTIZED, id="factors"),
        pytest.param(WHOLE_BATCHES, id="whole_batches"),
    ],
)
def test_the_count_agrees_with_the_allocator(pool: Pool, spec: str) -> None:
    manifest = pipeline.manifest_of(pipeline.read_spec(spec), {}, "")
    peak, _ = pool.run(measured, 2, spec)[0]
    assert bytes_per_parameter(manifest, MODEL, 2)[-1] == pytest.approx(peak, rel=0.1)


def test_a_state_that_the_optimizer_lacks_costs_one_tensor_of_zeros(pool: Pool) -> None:
    """The kernels of `late_vocabulary` read the second moment piece by piece, and the test's optimizer has none."""
    manifest = pipeline.manifest_of(pipeline.read_spec("late_vocabulary"), {}, "")
    peak, _ = pool.run(measured, 2, "late_vocabulary")[0]
    assert peak <= 1.1 * bytes_per_parameter(manifest, MODEL, 2)[-1] + 4


def test_activations_can_use_the_memory_of_an_exchange_that_has_ended(pool: Pool) -> None:
    peak, in_forward = pool.run(measured, 2, "relax updates { every = 4 }")[0]
    assert (peak, in_forward) == pytest.approx((8 + 4, 8), rel=0.05)


def resumed(rank: int, workers: int, spec: str, device: str) -> list[bytes]:
    """Return the weights after each iteration. Every third iteration ends with a checkpoint, which is loaded."""
    model = fixed_gradients.model_of(fixed_gradients.SHAPES).to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=2.0**-6)
    relaxed, found = fixed_gradients.plan_of(spec, fixed_gradients.SHAPES).attach(model, optimizer), []
    for iteration in range(7):
        optimizer.zero_grad()
        fixed_gradients.backward(model, rank, iteration)
        optimizer.step()
        if iteration % 3 == 0:
            state = relaxed.state_dict()
            assert not any(isinstance(value, torch.Tensor) and value.is_cuda for value in state.values())
            relaxed.load_state_dict(state)
        found.append(b"".join(p.detach().cpu().numpy().tobytes() for p in model.values()))
    relaxed.detach()
    return found


@pytest.mark.parametrize("spec", [LATE, STREAMING, "relax with late_updates"])
def test_encoded_results_survive_a_checkpoint(pool: Pool, spec: str) -> None:
    assert pool.run(resumed, 2, spec, "cuda:0") == pool.run(resumed, 2, spec, "cpu")


def attach_to_a_full_card(rank: int, workers: int) -> None:
    """Memory that torch has reserved and does not use counts as free."""
    model = Weights(MODEL, gpu.use_device(rank))
    optimizer, plan = torch.optim.SGD(model.parameters(), lr=0.1), relaxc.compile("relax gradients", model=model)
    needed = count_memory(plan.manifest, MODEL, workers).total

    def attach(missing: int) -> None:
        unused = torch.cuda.memory_reserved() - torch.cuda.memory_allocated()
        with patch.object(torch.cuda, "mem_get_info", lambda _device: (needed - missing - unused, 1 << 40)):
            plan.attach(model, optimizer).detach()

    with pytest.raises(
        ModelError, match=r"(?s)RX0425.*the plan needs 27.\d+ MB on cuda:0.*FSDP2.*--shards host.*offload"
    ):
        attach(missing=1)
    assert not model._forward_pre_hooks
    attach(missing=0)


def test_attach_compares_the_count_with_the_free_memory(pool: Pool) -> None:
    pool.run(attach_to_a_full_card, 1)


def warnings_of_topk(rank: int, workers: int, device: str, offload: bool) -> list[str]:
    model = fixed_gradients.model_of({"embedding": (1024, 512)}).to(device)
    plan = relaxc.compile("relax gradients { compress = topk(1%) }", model=model)
    with warned() as caught:
        plan.attach(model, torch.optim.SGD(model.parameters(), lr=0.1), offload=offload).detach()
    return [line for line in caught if "RX0384" in line]


def test_only_kernels_on_a_gpu_warn_of_a_large_block(pool: Pool) -> None:
    ((warning,),) = pool.run(warnings_of_topk, 1, "cuda:0", False)
    assert "524288 elements of embedding" in warning
    assert pool.run(warnings_of_topk, 1, "cuda:0", True) == pool.run(warnings_of_topk, 1, "cpu", False) == [[]]


def allocated_after_a_load(rank: int, _workers: int) -> tuple[int, int]:
    """Return the GPU memory of an optimizer that has loaded a checkpoint with the plan's state, and one without it."""
    saved = Training("diloco", device=(device := gpu.use_device(rank)))
    saved.step(0)
    torch.save(saved.optimizer.state_dict(), file := io.BytesIO())
    saved.relaxed.detach()

    def allocated(keys: list[str]) -> int:
        optimizer = torch.optim.AdamW(saved.model.parameters())
        gc.collect()
        before = torch.cuda.memory_allocated()
        state = torch.load(io.BytesIO(file.getvalue()), map_location=device)
        optimizer.load_state_dict({key: state[key] for key in keys})
        del state
        return torch.cuda.memory_allocated() - before

    return allocated(["state", "param_groups", "relaxc"]), allocated(["state", "param_groups"])


def test_a_loaded_state_does_not_stay_on_the_gpu(pool: Pool) -> None:
    with_state, without = pool.run(allocated_after_a_load, 2)[0]
    assert with_state == without > 0
