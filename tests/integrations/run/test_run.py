"""`relaxc run` trains scripts that were written for DistributedDataParallel, without a change."""

import json
import os
import re
import signal
import sys
import venv
from contextlib import chdir
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import pytest
import torch
from cases import some_of
from families import FAMILIES
from folders import DDP_SCRIPTS
from forked_python import forked_python
from older_pythons import older_python
from pool import Pool
from ports import free_port
from torchrun import on_two_workers, output_of, start, start_command, torchrun
from waiting import HANG

import relaxc
from relaxc.build.plan_directory import read_plan
from relaxc.cli.main import status
from relaxc.integrations.ddp.wrapper import plan_of

IMPORTS = {"gpt": [], "with_trainer": ["transformers.trainer"], "with_lightning": ["lightning"]}
STEPS = 7
DILOCO = "relax with diloco { period = 2 }"
FROM_FX = "the buckets follow the FX graph of the model"
NO_EFFECT = "relaxc: no process on this host has trained with a plan"


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def relaxc_run(spec: str, *command: str | Path) -> str:
    """Run the command with the spec, and return what all processes printed."""
    return output_of(start("-m", "relaxc", "run", "--spec", spec, "--", *map(str, command)))


def forked(spec: str, script: Path) -> str:
    return relaxc_run(spec, *on_two_workers(script, *IMPORTS.get(script.stem, ())))


def losses(output: str) -> list[float]:
    found = [float(loss) for loss in re.findall(r"^loss (\S+)$", output, re.MULTILINE)]
    assert len(found) > 1, output
    return found


@cache
def losses_of_ddp(name: str) -> list[float]:
    with TemporaryDirectory() as folder, chdir(folder):
        return losses(torchrun(DDP_SCRIPTS / f"{name}.py", imports=IMPORTS[name]))


def check_against_ddp(name: str, output: str) -> None:
    assert losses(output) == pytest.approx(losses_of_ddp(name), rel=1e-5), output
    assert f"exchanges {STEPS}\n" in output and "no effect" not in output, output
    assert FROM_FX in output, output


@pytest.mark.parametrize("name", some_of(IMPORTS, "gpt"))
def test_allreduce_gives_the_losses_of_ddp(name: str) -> None:
    check_against_ddp(name, forked("allreduce", DDP_SCRIPTS / f"{name}.py"))


@pytest.mark.slow
def test_the_schedules_of_gpt2_llama_and_resnet_come_from_fx_graphs() -> None:
    models = [f"transformers.models.{name}.modeling_{name}" for name in ("gpt2", "llama", "resnet")]
    output = relaxc_run("allreduce", *on_two_workers(DDP_SCRIPTS / "three_models.py", *models))
    trained = re.findall(r"^trained (\d+) weights", output, re.MULTILINE)
    assert len(trained) == 3 and re.findall(rf"{FROM_FX}, which reads (\d+) weights", output) == trained, output


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "launcher"),
    [
        ("gpt", "-m torch.distributed.run --nproc-per-node 2 --master-port PORT"),
        ("gpt", "-m accelerate.commands.launch --multi_gpu --num_processes 2 --main_process_port PORT"),
        ("gpt", "spawn.py PORT"),
        ("with_lightning", ""),  # starts its own subprocesses
    ],
)
def test_each_launcher_reaches_its_workers(name: str, launcher: str) -> None:
    Path("spawn.py").write_text(SPAWN)
    words = launcher.replace("PORT", str(free_port())).split()
    check_against_ddp(name, relaxc_run("allreduce", sys.executable, *words, DDP_SCRIPTS / f"{name}.py"))


SPAWN = """
import os, runpy, sys
import torch.multiprocessing

def work(rank):
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=sys.argv[1], RANK=str(rank), WORLD_SIZE="2")
    runpy.run_path(sys.argv[2])

if __name__ == "__main__":
    torch.multiprocessing.spawn(work, nprocs=2)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "spec"),
    [*((name, DILOCO) for name in IMPORTS), *(("gpt", spec) for spec in ("compress=4bit,delay=1", "dpsgd", "swarm"))],
)
def test_a_script_trains_with_other_families_and_is_advised_once(name: str, spec: str) -> None:
    output = forked(spec, DDP_SCRIPTS / f"{name}.py")
    assert losses(output)[-1] < losses(output)[0] and losses(output) != losses_of_ddp(name)
    assert output.count("model.relaxed.consensus()") == (spec != "compress=4bit,delay=1"), output


@pytest.mark.slow
@pytest.mark.every_case
@pytest.mark.parametrize("family", ["exact", "compressed", "delayed", "local", "diloco", "gossip", "asynchronous"])
def test_each_family_trains_on_two_hosts_with_a_trace(family: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WORKERS", "4")
    if family == "delayed":  # It needs a step after each pass outside of no_sync().
        monkeypatch.setenv("NO_SYNC", "1")
    options = ["--spec", FAMILIES[family], "--worker-per", "host" if family == "exact" else "auto"]
    command = on_two_workers(DDP_SCRIPTS / "two_hosts.py")
    output = output_of(start("-m", "relaxc", "run", *options, "--", *command))
    ranks = [torch.load(f"rank{rank}.pt") for rank in range(4)]
    assert f"{FROM_FX}, which reads 8 weights" in output and losses(output)[-1] < losses(output)[0], output
    if family == "asynchronous":
        assert "can't act as one worker" in output and all(found["workers"] == 4 for found in ranks), output
        return
    assert "on 2 hosts, which act as one worker each" in output, output
    tolerance = 0.02 if family in ("compressed", "gossip") else 1e-4  # a last bit can change a quantized value
    for leader, follower in (ranks[:2], ranks[2:]):
        assert torch.equal(leader["change"], follower["change"])
        assert (leader["change"] - leader["alone"]).norm() < tolerance * leader["alone"].norm()
        for found in (leader, follower):
            # The votes of attach count in so few steps. Both processes send them, and 2 of their 3 peers are remote.
            exchanged = found["host_bytes"] - found["control_bytes"] * 2 * 2 / 3
            assert 0.95 * leader["bytes_alone"] < exchanged < 1.05 * leader["bytes_alone"]
    assert all(map(torch.equal, torch.load("model.pt").values(), ranks[0]["weights"], strict=True))


@pytest.mark.slow
def test_bare_clauses_are_a_spec() -> None:
    output = forked("compress=8bit,topology=ring,delay=2", DDP_SCRIPTS / "gpt.py")
    assert "model.relaxed.consensus()" in output, output
    assert losses(output)[-1] < losses(output)[0] and NO_EFFECT not in output, output


def test_a_bad_spec_is_refused_before_the_command_starts(capfd: pytest.CaptureFixture[str]) -> None:
    assert status(["run", "--spec", "relax gradients { compress = 9bit }", "--", "touch", "started"]) == 1
    assert "RX0201" in capfd.readouterr().err and not Path("started").exists()
    assert status(["run", "--spec", "allreduce", "--", "./absent"]) == 2


def test_a_process_keeps_its_sitecustomize_and_imports_no_torch(
    capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    Path("own").mkdir()
    Path("own/sitecustomize.py").write_text("NAME = 'own'")
    monkeypatch.setenv("PYTHONPATH", "own", prepend=os.pathsep)
    program = "import sitecustomize, sys; print(sitecustomize.NAME, {'torch', 'relaxc'} & set(sys.modules))"
    assert status(["run", "--spec", "allreduce", "--", sys.executable, "-c", program]) == 0
    output = capfd.readouterr()
    assert output.out == "own set()\n" and NO_EFFECT in output.err


def test_an_older_python_starts_as_usual(capfd: pytest.CaptureFixture[str]) -> None:
    assert status(["run", "--spec", "allreduce", "--", older_python("3.9"), "-c", "print('started')"]) == 0
    output = capfd.readouterr()
    assert output.out == "started\n" and "Error in sitecustomize" not in output.err


def test_a_process_says_at_once_that_torch_was_imported_before_the_patches(capfd: pytest.CaptureFixture[str]) -> None:
    venv.create("other", symlinks=True)
    (packages,) = Path("other").glob("lib/python*/site-packages")
    (packages / "torch.py").touch()
    (packages / "plugin.pth").write_text("import torch")
    program = "import sys; sys.exit('the script has begun')"
    assert status(["run", "--spec", "allreduce", "--", "other/bin/python", "-c", program]) == 1
    assert "has imported torch at Python's start" in capfd.readouterr().err.partition("the script has begun")[0]


def test_a_python_without_relaxc_gets_a_warning_and_imports_torch(capfd: pytest.CaptureFixture[str]) -> None:
    venv.create("other")
    Path("torch.py").write_text("NAME = 'torch of the other environment'")
    Path("relaxc").mkdir()  # such as a clone of the repository
    program = "import torch; print(torch.NAME)"
    assert status(["run", "--", "PYTHONPATH=.", "other/bin/python", "-c", program]) == 0
    output = capfd.readouterr()
    assert output.out == "torch of the other environment\n" and "other/bin/python, which has no relaxc" in output.err


DESCRIBE_DDP = """
import inspect, torch
ddp = torch.nn.parallel.DistributedDataParallel
print(inspect.getfullargspec(ddp).args, *sorted(vars(ddp)), sep="\\n")
"""


@pytest.mark.slow
def test_the_class_of_ddp_keeps_its_signature_and_gets_only_one_new_name() -> None:
    own = output_of(start_command(*forked_python(), "-c", DESCRIBE_DDP)).splitlines()
    changed = relaxc_run("allreduce", *forked_python(), "-c", DESCRIBE_DDP).split("relaxc: ")[0].splitlines()
    assert set(changed) ^ set(own) == {"relaxed"}


BUILTIN_HOOK = """
import torch, torch.distributed as dist

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
model._register_builtin_comm_hook(dist.BuiltinCommHookType.FP16_COMPRESS)
model(torch.full((1,), 1.0001)).backward()
assert model.module.weight.grad.item() == 1, "the hook rounds to float16"
"""


def test_a_script_may_register_a_builtin_hook_of_ddp() -> None:
    Path("train.py").write_text(BUILTIN_HOOK)
    assert status(["run", "--", *on_two_workers("train.py")]) == 0


def test_the_workers_get_a_compiled_plan(capfd: pytest.CaptureFixture[str]) -> None:
    for _ in range(2):  # the second run finds the plan in the cache
        assert status(["run", "--spec", "four_bits", "--", "printenv", "RELAXC_SPEC"]) == 0
        assert read_plan(Path(capfd.readouterr().out.strip())).spec == "four_bits"


def test_the_wrapper_gets_the_options_of_attach(
    capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    options = ["--transport", "gloo", "--offload", "--worker-per", "process"]
    assert status(["run", "--spec", "allreduce", *options, "--", "printenv", "RELAXC_RUN_ATTACH"]) == 0
    monkeypatch.setenv("RELAXC_RUN_ATTACH", capfd.readouterr().out)
    with (
        patch("relaxc.integrations.ddp.wrapper.sort_arguments", side_effect=StopIteration) as sort,
        pytest.raises(StopIteration),
    ):
        relaxc.DistributedDataParallel(torch.nn.Linear(1, 1), timeout=5)
    assert sort.call_args.args[-1] == {
        "transport": "gloo",
        "offload": True,
        "worker_per": "process",
        "timeout": 5,
    }


def test_signals_reach_the_command_and_its_status_is_returned() -> None:
    process = start("-m", "relaxc", "run", "--spec", "allreduce", "--", "sh", "-c", "echo started; exec sleep 100")
    assert "started\n" in iter(process.stdout.readline, "")
    process.terminate()
    process.communicate(timeout=HANG)
    assert process.returncode == 128 + signal.SIGTERM


UNSUPPORTED = """
from relaxc import DistributedDataParallel  # A script may import it before torch.
import torch, torch.distributed as dist
from torch.distributed.fsdp import FullyShardedDataParallel

dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)

def step(model, caller="__main__"):
    print("next script", flush=True)
    exec("optimizer.step()", {"__name__": caller, "optimizer": torch.optim.SGD(model.parameters(), 0.1)})

step(FullyShardedDataParallel(torch.nn.Linear(2, 2), device_id=torch.device("cpu"), use_orig_params=True))
step(torch.nn.Linear(2, 2), "deepspeed.runtime.zero.stage_1_and_2")  # as with stage 0
step(torch.nn.Linear(2, 2), "megatron.core.optimizer.optimizer")
step(torch.nn.Linear(2, 2))
import relaxc
(exchange := relaxc.Exchange("allreduce", ones := torch.ones(2))).all_reduce(ones)
step(torch.nn.Linear(2, 2))
"""


@pytest.mark.slow
def test_an_unsupported_script_is_named_at_its_first_step() -> None:
    output = relaxc_run("allreduce", sys.executable, "-c", UNSUPPORTED)
    names = ["the old FullyShardedDataParallel", "DeepSpeed", "Megatron", "by hand", "names a spec itself"]
    for name, text in zip(names, output.split("next script")[1:], strict=True):
        assert "has no effect so far" in text and [other for other in names if other in text] == [name], output
        assert ("with relaxc.Exchange" in text) == (name != names[-1])
    assert "no gradient has gone through" in output, "with no_sync(), the forward passes do go through DDP"
    assert all(name in output for name in ("fsdp_version: 2", "fsdp_config", "strategy=fsdp2", "ModelParallelStrategy"))
    assert NO_EFFECT in output


HABITS = """
import warnings, torch, torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

warnings.filterwarnings("ignore")

class WrapsItsChild(DistributedDataParallel):
    def __init__(self, child):
        super(DistributedDataParallel, self).__init__()
        self.module = DistributedDataParallel(child)

dist.init_process_group("gloo")
model = WrapsItsChild(torch.nn.Linear(2, 2)).module
assert (model.dim, model.parameters_to_ignore, model.gradient_as_bucket_view) == (0, set(), False)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for module in (model.module, model.module, model):
    module(torch.ones(2)).sum().backward()
    optimizer.step()
model.module.bias = torch.nn.Parameter(torch.ones(2))
try:
    model(torch.ones(2))
except Exception as error:
    print(error, flush=True)
"""


@pytest.mark.slow
def test_a_script_with_unusual_habits_gets_advice_that_it_can_follow() -> None:
    Path("habits.py").write_text(HABITS)
    output = forked("allreduce", Path("habits.py"))
    assert output.count("has no effect so far") == 1 and NO_EFFECT not in output, output
    assert "replaced after training began" in output and "help: wrap the model in" in output, output


TWO_WRAPPERS = """
import torch, torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

dist.init_process_group("gloo")
model = nn.Sequential(*(DistributedDataParallel(nn.Linear(size, 64, bias=False)) for size in (8, 64)))
optimizer = torch.optim.SGD(model.parameters())
for _ in range(3):
    for _ in range(2):
        model(torch.ones(8)).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
dist.barrier()
"""


@pytest.mark.slow
def test_two_wrappers_that_accumulate_have_one_summary_of_their_micro_batches() -> None:
    Path("train.py").write_text(TWO_WRAPPERS)
    options = ["--spec", "compress=8bit", "--report", "report.json"]
    # Many users start torchrun with --standalone. It opens an unsafe port, so no other test does.
    command = [*forked_python(), "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2", "train.py"]
    output = output_of(start("-m", "relaxc", "run", *options, "--", *command))
    assert re.findall(r"relaxc: (\S+ 1 to \d+: [^,]*)", output) == [
        "micro-batches 1 to 6: `relax gradients { compress = 8bit }`"
    ], output
    assert "the optimizer has stepped after 3 of these 6 micro-batches" in output
    copies = 6 + 1  # The ranks also start from different weights.
    assert json.loads(Path("report.json").read_text())["torch_bytes"] == copies * 4 * (8 + 64) * 64


ENDS_LATE = """
import os, sys, time, torch, torch.distributed as dist
import relaxc

rank = int(sys.argv[1])
dist.init_process_group("gloo", init_method=f"tcp://127.0.0.1:{sys.argv[2]}", rank=rank, world_size=2)
model = relaxc.DistributedDataParallel(torch.nn.Linear(2, 2), spec="allreduce")
optimizer = torch.optim.SGD(model.parameters())
model(torch.ones(2)).sum().backward()
optimizer.step()
sys.kept = list(sys.modules.values())  # as dill does; Python then clears their globals at exit
dist.barrier()
if sys.argv[3] == "destroys":
    dist.destroy_process_group()
while rank and not os.path.exists("ended"):
    time.sleep(0.1)
time.sleep(3 * rank)  # time for another read of the store
"""


@pytest.mark.slow
@pytest.mark.parametrize("end", ["destroys", "exits"])
def test_a_worker_that_outlives_the_store_ends_without_a_trace(end: str) -> None:
    """The second worker reads the store rarely, as on a busy machine. The first one waits until it has left."""
    patience = f"import relaxc.comm.failure as f; f.ANNOUNCE_TIMEOUT, f.POLL_INTERVAL = {2 * HANG}, 2"
    port, script = str(free_port()), patience + ENDS_LATE
    first, second = (start_command(*forked_python(), "-c", script, rank, port, end) for rank in "01")
    assert "Traceback" not in output_of(first)
    Path("ended").touch()
    output = output_of(second)
    assert "Traceback" not in output and "frame #" not in output, output


COUNTS_SIGNALS = """
import os, signal, time
signals = []
for number in (signal.SIGTERM, signal.SIGUSR1):
    signal.signal(number, lambda number, _: signals.append(number))
os.write(1, b"started\\n")
while signal.SIGUSR1 not in signals:
    time.sleep(0.01)
time.sleep(1)  # lets a second SIGTERM arrive
print("terminated", signals.count(signal.SIGTERM))
"""


SHELL_COUNTS_SIGNALS = """
trap 'count=$((count + 1))' TERM
trap 'asked=yes' USR1
echo started
until [ "$asked" ]; do sleep 0.01; done
sleep 1
echo terminated $count
"""
"""If both signals are pending, a shell runs the trap of USR1 first. So this trap must not end the script."""


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [
        (sys.executable, "-c", COUNTS_SIGNALS),
        ("sh", "-c", SHELL_COUNTS_SIGNALS),
        ("setsid", sys.executable, "-c", COUNTS_SIGNALS),
    ],
    ids=["python", "shell", "own process group"],
)
def test_a_signal_to_the_whole_job_reaches_the_command_once(command: tuple[str, ...]) -> None:
    process = start("-m", "relaxc", "run", "--spec", "allreduce", "--", *command)
    assert "started\n" in iter(process.stdout.readline, "")
    os.killpg(process.pid, signal.SIGTERM)
    process.send_signal(signal.SIGUSR1)
    assert "terminated 1" in output_of(process)


def test_a_host_without_the_plan_compiles_the_same_plan(capfd: pytest.CaptureFixture[str], pool: Pool) -> None:
    Path("own.relax").write_text("param steps = 3\nrelax with diloco { period = steps }\n")
    program = "import json, os; print(json.dumps({k: v for k, v in os.environ.items() if 'RELAXC' in k}))"
    assert status(["run", "--spec", "own.relax", "--set", "steps=2", "--", sys.executable, "-c", program]) == 0
    Path("own.relax").unlink()
    pool.run(train_without_the_plan_on_rank_1, 2, json.loads(capfd.readouterr().out))


def test_a_worker_loads_no_plan_from_a_cache_that_others_can_write(tmp_path: Path) -> None:
    """The worker's host has another user's folder at the path of the launcher's cache."""
    (planted := tmp_path / "cache" / "runs" / "key" / "plan").mkdir(parents=True)
    planted.parents[2].chmod(0o777)
    with patch.dict(os.environ, RELAXC_SPEC=str(planted), RELAXC_RUN_SOURCE="relax gradients"):
        assert not plan_of(None, None).folder.is_relative_to(tmp_path)


def train_without_the_plan_on_rank_1(rank: int, _workers: int, variables: dict[str, str]) -> None:
    with patch.dict(os.environ, variables | ({"RELAXC_SPEC": "/on/another/machine"} if rank else {})):
        model = relaxc.DistributedDataParallel(torch.nn.Linear(2, 2))
        model.attach(torch.optim.SGD(model.parameters(), 0.1))
        assert "RELAXC_RUN_MARKER" not in os.environ, "the first step would warn that the spec has no effect"
        model.detach()
