"""Automatic mode over NCCL: a run is torch's own, times its steps with events, hands over to a plan and goes back."""

import copy
import math
import time
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack, nullcontext
from types import SimpleNamespace
from unittest.mock import patch

import gpu
import loops
import pytest
import torch
import torch.distributed as dist
from autotuning import in_order
from pool import Pool
from pretended_hosts import on_host
from simulated_link import Link, simulated_link
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.fsdp._fully_shard import _fully_shard
from waiting import drain, until, while_waiting

import relaxc
from relaxc.autotune import preparer, tuner
from relaxc.autotune.builds import PlanBuild
from relaxc.autotune.memory import MemoryMeter
from relaxc.autotune.times import StepSample, merge_samples
from relaxc.base.torch_compat.sharded_parameter import local_shard
from relaxc.comm import transport
from relaxc.integrations.ddp.wrapper import model_of
from relaxc.integrations.fsdp.patch import patch_fully_shard

FAST, SLOW = 0.005, 1.0
"""The invented seconds for which a step of DDP waits."""
LEAD = 2
"""The steps by which the CPU is ahead of the GPU at most. On a card, the queue of launches sets such a limit."""
COMPUTING, EXCHANGE = 0.03, 0.02
"""The seconds that the mock GPU takes for the passes of a step, and for a kernel of NCCL."""


def the_autotuner() -> tuner.Autotuner:
    return tuner._autotuners[dist.group.WORLD]


class Training:
    """A loop that never waits for its current step."""

    def __init__(self, model: nn.Module, device: torch.device) -> None:
        self.model, self.optimizer = model, torch.optim.AdamW(model.parameters(), lr=0.01)
        self.steps = 0
        self._batches = [[part.to(device) for part in loops.batch(dist.get_rank(), step)] for step in range(3)]
        self._events: deque[torch.cuda.Event] = deque()

    def launch(self, steps: int = 1) -> None:
        for _ in range(steps):
            self.optimizer.zero_grad()
            loops.loss(self.model, self._batches[self.steps % len(self._batches)]).backward()
            if getattr(self.model, "is_finalized_by_hand", False):
                self.model.finalize_backward()
            self.optimizer.step()
            self.steps += 1

    def train(self, steps: int = 1) -> None:
        for _ in range(steps):
            self.launch()
            self._events.append(torch.cuda.current_stream().record_event())
            if len(self._events) > LEAD:
                self._events.popleft().synchronize()

    def train_until_kept(self, link: Link, plan: str) -> None:
        """Train until the run has tried and kept this plan. The times are invented, so the steps for this are limited."""
        for _ in range(100):
            self.train()
            if link.plan == plan and the_autotuner()._policy.trial is None:
                return
        raise AssertionError(link.lines)

    def tensors(self) -> list[torch.Tensor]:
        """Return this rank's weights and Adam's moments."""
        moments = [state[name] for state in self.optimizer.state.values() for name in ("exp_avg", "exp_avg_sq")]
        return [local_shard(tensor).detach().cpu() for tensor in (*self.model.parameters(), *moments)]


def ddp(module: nn.Module, device: torch.device, is_torch: bool = False) -> nn.Module:
    wrapper = nn.parallel.DistributedDataParallel if is_torch else relaxc.DistributedDataParallel
    return wrapper(module.to(device), device_ids=[device.index])


def fsdp(module: nn.Module, device: torch.device, is_torch: bool = False) -> nn.Module:
    """Return two replicas. Unless `is_torch`, this changes FSDP2 for good, as `relaxc run` does."""
    if not is_torch:
        patch_fully_shard(_fully_shard)
    mesh = init_device_mesh("cuda", (2, dist.get_world_size() // 2), mesh_dim_names=("replicate", "shard"))
    return fully_shard(module.to(device), mesh=mesh)


def finalized_fsdp(module: nn.Module, device: torch.device) -> nn.Module:
    model = fsdp(module, device)
    model.set_manual_backward_finalization(True)
    model.is_finalized_by_hand = True
    return model


# --- before a switch


def run_ahead(_rank: int, _workers: int, wrap: Callable, wait: float) -> None:
    device, waits = gpu.use_nccl(), []
    endless_build = SimpleNamespace(is_ready=False, error="", dtypes={"f32"})
    builds = patch.object(preparer, "PlanBuild", return_value=endless_build)
    with simulated_link("ab", wait), builds as build:
        tensors = []
        for is_torch in (True, False):
            training = Training(wrap(loops.mlp(), device, is_torch), device)
            training.train()
            with gpu.counting() as counts:
                training.train(24)
            waits.append(counts.host_waits)
            assert waits[0] == waits[-1], "relaxc waits for the GPU"
            with gpu.held_back():
                training.launch(8)
                assert not torch.cuda.current_stream().query()
            tensors.append(training.tensors())
        assert build.called == (wait == SLOW)
    loops.same(*tensors)


@gpu.only_mock_gpu
@pytest.mark.parametrize(("wrap", "wait"), [(ddp, FAST), (ddp, SLOW), (fsdp, SLOW)])
def test_before_a_switch_the_host_runs_ahead_and_has_the_bits_of_torch(pool: Pool, wrap: Callable, wait: float) -> None:
    """On the slow link the run picks a plan, and waits for its build."""
    pool.run(run_ahead, 2, wrap, wait)
    if wrap is fsdp:
        pool.close()


# --- the times


def timed_model() -> nn.Module:
    return nn.Sequential(loops.mlp(), gpu.Computation(COMPUTING))


def time_torchs_steps(rank: int, _workers: int, wrap: Callable) -> list[StepSample]:
    device = gpu.use_nccl()
    with on_host("ab", rank), patch.object(tuner.Autotuner, "_decide"):
        training = Training(wrap(timed_model(), device), device)
        training.train(12)  # DDP waits for the GPU in its first ten steps.
        with gpu.settings(nccl_latency_us=round(1e6 * EXCHANGE)), gpu.held_back():
            training.launch(5)
        return the_autotuner().timer.samples()[-3:]  # In the first step, the ranks wait for each other.


@gpu.only_mock_gpu
@pytest.mark.mock_nccl
@pytest.mark.parametrize("wrap", [ddp, fsdp, finalized_fsdp])
def test_the_events_give_the_step_and_the_wait_of_the_gpu(pool: Pool, wrap: Callable) -> None:
    samples = merge_samples(pool.run(time_torchs_steps, 2, wrap))
    if wrap is not ddp:
        pool.close()
    expected = pytest.approx((COMPUTING + EXCHANGE, EXCHANGE), rel=1e-3)
    assert [(sample.seconds, sum(sample.waits)) for sample in samples] == [expected] * 3


def time_steps_of_plan(rank: int, _workers: int) -> list[StepSample]:
    """The GPU begins each step only when the CPU waits for the exchange, so the CPU waits for the computing too."""
    device = gpu.use_nccl()
    with on_host("ab", rank), ExitStack() as hold:
        training = Training(relaxc.DistributedDataParallel(timed_model().to(device), spec="four_bits"), device)
        training.train(4)
        while_waiting(training.model.relaxed, hold.close)
        with gpu.settings(nccl_latency_us=round(1e6 * EXCHANGE)):
            for _ in range(4):
                hold.enter_context(gpu.held_back())
                training.launch()
        torch.cuda.synchronize()
        samples = model_of(training.model).hook.watcher.observer.timer.samples()
        training.model.detach()
    return samples[-3:]


@gpu.only_mock_gpu
@pytest.mark.mock_nccl
def test_under_a_plan_only_the_pause_of_the_gpu_counts_as_waiting(pool: Pool) -> None:
    for samples in pool.run(time_steps_of_plan, 2):
        assert min(sum(sample.waits) for sample in samples) > 0.999 * EXCHANGE
        assert min(sample.seconds - sum(sample.waits) for sample in samples) > 0.999 * COMPUTING
        assert all(sample.own > 0.999 * COMPUTING and sample.sending > 0.999 * EXCHANGE for sample in samples)


def exchange_behind_the_gpu(rank: int, _workers: int) -> tuple[float, float]:
    """Return the seconds of an exchange over Gloo, and the seconds from the start of the GPU until its end."""
    device = gpu.use_device(rank)
    training = Training(loops.mlp().to(device), device)
    relaxed = loops.plan(gpu.FAMILIES["delayed"]).attach(training.model, training.optimizer)
    connection = relaxed._worker.connection
    training.launch(4)
    drain(connection)
    before = relaxed.stats()["exchange_seconds"]
    with gpu.held_back():
        training.launch()
        time.sleep(0.3)
        start = time.monotonic()
    drain(connection)
    seconds = relaxed.stats()["exchange_seconds"] - before, time.monotonic() - start
    relaxed.detach()
    return seconds


@gpu.only_mock_gpu
def test_an_exchange_is_not_in_flight_while_the_gpu_computes_its_values(pool: Pool) -> None:
    """Otherwise each exchange would seem to take a whole step, and the run would miss that its link has recovered."""
    for in_flight, since_the_start in pool.run(exchange_behind_the_gpu, 2):
        assert 0 < in_flight <= since_the_start


# --- to a plan and back


def there_and_back(training: Training, link: Link, name: str) -> str:
    """Let the link fall and recover, and return the transport of the plan."""
    link.wait = SLOW
    training.train_until_kept(link, name)
    used = the_autotuner()._workers[0].connection.transport.name
    link.wait = FAST
    training.train_until_kept(link, "allreduce")
    assert [plan.plan for plan in link.summary().plans][1:-1] == [name], link.lines
    return used


def hand_over(_rank: int, _workers: int, wrap: Callable, hosts: str, name: str) -> tuple[str, list[torch.Tensor]]:
    device = gpu.use_nccl()
    with simulated_link(hosts, FAST, plans=[name]) as link:
        training = Training(wrap(loops.mlp(), device), device)
        used = there_and_back(training, link, name)
        if wrap is ddp:  # It goes on as a new DDP with these weights and moments would.
            plain = Training(ddp(copy.deepcopy(training.model.module), device, is_torch=True), device)
            plain.optimizer.load_state_dict(copy.deepcopy(training.optimizer.state_dict()))
            plain.steps = training.steps
            for each in (training, plain):
                each.train(3)
            loops.same(training.tensors(), plain.tensors())
    return used, training.tensors()


@pytest.mark.also_mock_nccl
@pytest.mark.parametrize(
    ("wrap", "hosts", "name", "used"),
    [
        (ddp, "ab", "four_bits", "nccl"),
        (ddp, "ab", "two_bits", "nccl"),
        (fsdp, "aabb", "four_bits", "nccl"),
    ],
)
def test_the_run_hands_over_and_goes_back_with_equal_replicas(
    pool: Pool, wrap: Callable, hosts: str, name: str, used: str
) -> None:
    transports, tensors = zip(*pool.run(hand_over, len(hosts), wrap, hosts, name), strict=True)
    if wrap is fsdp:
        pool.close()
    assert set(transports) == {used}
    for own, of_other_replica in zip(tensors, tensors[len(hosts) // 2 :], strict=False):
        loops.same(own, of_other_replica)


def switch_with_real_build(rank: int, _workers: int, fails: bool) -> tuple[list[torch.Tensor], list[str]]:
    device = gpu.use_nccl()
    error = RuntimeError("NCCL error: out of memory")
    failure = patch.object(transport, "_make_group", side_effect=error) if fails and rank == 1 else nullcontext()
    with simulated_link("ab", SLOW) as link, patch.object(preparer, "PlanBuild", PlanBuild):
        training = Training(ddp(loops.mlp(), device), device)
        with failure:
            until(lambda: training.train() or training.model.is_attached or the_autotuner()._next_report == math.inf)
        assert training.model.is_attached != fails
        assert fails or training.model.plan.manifest.architectures
        training.train(3)
        training.model.detach()
    return training.tensors(), link.lines


@pytest.mark.parametrize("fails", [False, True])
def test_the_plan_is_built_for_the_gpu_and_ddp_goes_on_if_nccl_fails(pool: Pool, fails: bool) -> None:
    (tensors, lines), (others, _) = pool.run(switch_with_real_build, 2, fails)
    loops.same(tensors, others)
    assert any("out of memory" in line for line in lines) == fails, lines


def with_late_rank(rank: int, _workers: int) -> list[torch.Tensor]:
    """While rank 0 still loads its batch, the GPU of rank 1 already waits in DDP's next all-reduce."""
    device = gpu.use_nccl()
    with simulated_link("ab", SLOW, computing={"four_bits": 2 * SLOW}) as link:
        training, plans = Training(ddp(loops.mlp(), device), device), []
        for _ in range(22):  # The trial takes 13 steps.
            time.sleep(0.4 if rank == 0 else 0)
            torch.cuda.synchronize()
            training.launch()
            plans.append(link.plan)
    assert in_order(plans) == ["allreduce", "four_bits", "allreduce"], link.lines
    return training.tensors()


def test_a_plan_connects_and_closes_while_a_late_rank_calls_synchronize(pool: Pool) -> None:
    """A launch outside of the script's order would wait for rank 1, and `synchronize()` would wait for that launch."""
    loops.same(*pool.run(with_late_rank, 2))


def on_side_stream(_rank: int, _workers: int, trains_on_it: bool) -> tuple[str, list[str]]:
    """Lightning creates only its wrapper on a side stream. The warm-up of a CUDA graph also trains there."""
    device = gpu.use_nccl()
    with simulated_link("ab", SLOW) as link, torch.cuda.stream(torch.cuda.Stream()):
        training = Training(ddp(loops.mlp(), device), device)
        torch.cuda.synchronize()
        with nullcontext() if trains_on_it else torch.cuda.stream(torch.cuda.default_stream()):
            training.train(14)
        torch.cuda.synchronize()
        return link.plan, link.lines


@pytest.mark.parametrize("trains_on_it", [False, True])
def test_a_script_that_trains_on_a_side_stream_stays_with_torch(pool: Pool, trains_on_it: bool) -> None:
    plan, lines = pool.run(on_side_stream, 2, trains_on_it)[0]
    assert (plan == "allreduce") == any("side stream" in line for line in lines) == trains_on_it


# --- memory

WIDTH = 192
BUCKET_BYTES = 4 * WIDTH * WIDTH
ACTIVATION_BYTES = 64 << 20


def memory_in_turn(_rank: int, _workers: int) -> list[int]:
    """Return the allocated bytes under DDP, under `four_bits`, and under DDP again."""
    device, allocated = gpu.use_nccl(), []
    module = nn.Sequential(nn.Linear(6, WIDTH), nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, 3))
    with simulated_link("ab", FAST) as link:
        training = Training(ddp(module, device), device)
        for link.wait, plan in ((FAST, "allreduce"), (SLOW, "four_bits"), (FAST, "allreduce")):
            training.train_until_kept(link, plan)
            training.train(2)
            training.optimizer.zero_grad()
            torch.cuda.synchronize()
            allocated.append(torch.cuda.memory_allocated())
    return allocated


def test_a_plan_takes_memory_beside_the_buckets_of_ddp_and_the_return_frees_it(pool: Pool) -> None:
    for before, with_plan, after in pool.run(memory_in_turn, 2):
        print(before, with_plan, after)
        assert before < with_plan < before + BUCKET_BYTES
        assert after == before


def with_reset_peak(rank: int, _workers: int) -> tuple[int, int]:
    """Return the free and the spare bytes after a step with large activations, and after a reset of torch's peak."""
    device = gpu.use_device(rank)
    meter = MemoryMeter(device)
    torch.empty(ACTIVATION_BYTES, dtype=torch.uint8, device=device)
    meter.after_step()
    torch.cuda.reset_peak_memory_stats()
    free = torch.cuda.mem_get_info()[0] + torch.cuda.memory_reserved() - torch.cuda.memory_allocated()
    return free, free - meter.missing_bytes(free, processes_on_host=1)


def test_the_activations_are_not_spare_after_the_script_resets_the_peak(pool: Pool) -> None:
    free, spare = pool.run(with_reset_peak, 1)[0]
    assert free - spare > ACTIVATION_BYTES / 2
