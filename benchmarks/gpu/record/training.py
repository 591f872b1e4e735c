"""Runs the training loop of a case on new processes, and returns the recording of rank 0."""

import json
import os
from collections.abc import Callable
from contextlib import ExitStack
from functools import cache, partial
from pathlib import Path
from unittest.mock import patch

import gpu
import numpy as np
import torch
import torch.distributed as dist
from pool import Pool
from simulated_link import simulated_link

import relaxc
from benchmarks.gpu.cases import LONG_LATENCY, METHODS, MIN_STEPS, Case
from benchmarks.gpu.record.engine_notes import note_engines
from benchmarks.gpu.record.models import Model
from benchmarks.gpu.record.wrappers import WRAPPERS
from benchmarks.gpu.recording import Recording
from relaxc.attach.plan import open_plan
from relaxc.autotune.check import CheckedWorker
from relaxc.base.run_environment import ATTACH, SPEC
from relaxc.build.kernels import CUDA_KERNEL, Targets
from relaxc.compiler.driver import compile_plan
from relaxc.compiler.pipeline import read_spec
from relaxc.plan.equilibration import PERIOD

FIRST_STEPS = 2
"""The steps before the log begins. They allocate memory and rebuild DDP's buckets."""
MOST_STEPS_OF_AUTOTUNING = 30
TIMEOUT = 900
MEMORY_MB = 400_000


@cache
def compiled(spec: str) -> relaxc.Plan:
    """Compile a plan without kernels for the CPU."""
    return open_plan(compile_plan(read_spec(spec), {}, "spec", targets=Targets(cpu=False)).folder)


def record(case: Case) -> Recording:
    """Train a case on the mock GPU with the mock NCCL. MOCK_GPU_DEVICES must cover its ranks."""
    method, pool = METHODS[case.method], Pool()
    plan = compiled(method.spec) if method.spec else None
    try:
        log = pool.run(train, case.hosts * case.gpus, case, plan and plan.folder, timeout=TIMEOUT)[0]
    finally:
        pool.close()
    is_sliced = (
        plan is not None and plan.manifest.only_compresses_gradients and not method.is_sharded and case.hosts > 1
    )
    return Recording(log, case.gpus, method.measured_steps, is_sliced, method.is_sharded)


def train(rank: int, processes: int, case: Case, plan: Path | None) -> str:
    """Return the log of a short warm-up and of the measured steps. The process can't train again."""
    method = METHODS[case.method]
    hosts = "".join(str(each // case.gpus) for each in range(processes))
    os.environ.update(RELAXC_HOST=hosts[rank], LOCAL_WORLD_SIZE=str(case.gpus), GLOO_SOCKET_IFNAME="lo")
    if method.wrapper == "powersgd_hook":  # The mock GPU finds races in torch's hook.
        os.environ["MOCK_GPU_REPORTS"] = os.devnull
    gpu.begin_dry_run(memory_mb=MEMORY_MB)
    gpu.use_nccl()
    model = Model(case.model)
    with ExitStack() as stack:
        if plan or method.is_automatic:
            prepare_relaxc(case, model, plan)
        if method.is_automatic:
            stack.enter_context(simulated_link(hosts, wait=10.0 if plan else 0.0, plans=[method.spec]))
        wrapped = WRAPPERS[method.wrapper](model)
        optimizer = torch.optim.AdamW(parameter_groups(model), fused=True)
        make_step = partial(step, wrapped, optimizer, torch.zeros((), device="cuda"))
        if plan and method.is_automatic:
            train_until_plan_is_kept(make_step)
        for _ in range(FIRST_STEPS):
            make_step()
        gpu.take_log()
        log = log_of(make_step, min(method.period, MIN_STEPS))
        log += log_with_norms(make_step) if method.measures_norms else log_of(make_step, method.measured_steps)
        dist.barrier(device_ids=[dist.get_rank()])
        torch.cuda.synchronize()
        return log


def parameter_groups(model: Model) -> list[dict[str, object]]:
    """Return Trainer's two groups: biases and normalization layers have no weight decay."""
    matrices, vectors = ([p for p in model.parameters() if (p.ndim > 1) == decays] for decays in (True, False))
    return [{"params": matrices}, {"params": vectors, "weight_decay": 0.0}]


def step(model: torch.nn.Module, optimizer: torch.optim.Optimizer, zero: torch.Tensor) -> None:
    gpu.note("step")
    model(zero).backward(zero)
    optimizer.step()
    optimizer.zero_grad()


def log_of(make_step: Callable[[], None], steps: int) -> str:
    for _ in range(steps):
        make_step()
    return gpu.take_log()


def log_with_norms(make_step: Callable[[], None]) -> str:
    """Return a log of PERIOD steps. The last one changes all scales. The others are alike, so they are copies."""
    log = log_of(make_step, MIN_STEPS) * ((PERIOD - 1) // MIN_STEPS)
    with (
        patch("relaxc.worker.exchange.equilibration.measures_norms", return_value=True),
        patch("relaxc.plan.scales.Scales.update", lambda _, norms: np.ones(norms.shape, bool)),
    ):
        return log + log_of(make_step, 1)


def prepare_relaxc(case: Case, model: Model, plan: Path | None) -> None:
    """Set the variables of `relaxc run`, and replace what needs values or a real link, or runs only in rare steps."""
    method = METHODS[case.method]
    os.environ[ATTACH] = json.dumps({"transport": method.transport, "check_every": 0})
    if not method.is_automatic:
        os.environ[SPEC] = str(plan)
    results = {
        "worker.setup.kernel_loading.KernelFiles.for_cpu": None,  # turns the self-test off
        "worker.setup.cross_rank_checks._shortest_delay": LONG_LATENCY if case.has_long_link else 0.0,
        "worker.setup.cross_rank_checks.checksum": 0,
        "worker.exchange.equilibration.measures_norms": False,
        "integrations.hsdp.equal_replicas.checksum": 0,
        "integrations.hsdp.equal_replicas.is_compared": False,
        "integrations.attacher.provisional_trace": model.trace(),
        "model.parameters.roles_of": model.trace().roles,
    }
    for function, result in results.items():
        patch(f"relaxc.{function}", lambda *_, result=result, **__: result).start()
    patch.object(CheckedWorker, "_is_wrong", return_value=False).start()
    patch("relaxc.build.kernels.cuda_for_dtypes", with_empty_kernels).start()
    for compiles in ("relaxc.integrations.ddp.wrapper.open_spec", "loops.plan"):  # `simulated_link` calls the second.
        patch(compiles, lambda *_: open_plan(plan)).start()
    note_engines()


def with_empty_kernels(source: str, *_: object) -> str:
    """Remove the kernels' bodies, which a dry run skips. NVRTC would take longer than the training."""
    return CUDA_KERNEL.sub(lambda kernel: kernel[0].partition("\n")[0] + "}", source)


def train_until_plan_is_kept(make_step: Callable[[], None]) -> None:
    with patch("relaxc.autotune.messages.DecisionLog.trial_kept") as trial_kept:
        for _ in range(MOST_STEPS_OF_AUTOTUNING):
            make_step()
            if trial_kept.called:
                return
    raise RuntimeError(f"the autotuner has kept no plan after {MOST_STEPS_OF_AUTOTUNING} steps")
