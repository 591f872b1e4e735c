"""`make test-versions`: builds the runtime and trains with other builds of torch, other Pythons and other compilers."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from contextlib import ExitStack
from functools import cache
from pathlib import Path

import pytest
from environments import FOLDER, OLDEST, Environment, newest_toolchain, program, with_conda, with_pip
from folders import ROOT
from nvrtc_of_torch import check_compiling_without_torch
from ports import free_port

pytestmark = pytest.mark.timeout(3600)  # the first run downloads several gigabytes

ENVIRONMENTS = {
    "oldest": lambda: Environment(with_pip("oldest", OLDEST), "g++"),
    "newest": lambda: newest_toolchain("newest"),
    "conda": lambda: Environment(with_conda("conda", "2.9.1"), "g++"),
    "clang": lambda: Environment(with_conda("clang", "2.8.0"), Path(program("clang++")).name),
}
Python = tuple[str | Path, dict[str, str]]
"""An interpreter and the variables of its process."""


def run(python: Python, *arguments: str | Path) -> str:
    done = subprocess.run([python[0], *arguments], env=python[1], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@cache
def built(name: str) -> Python:
    """An environment whose runtime is built, so that no worker waits for another's compiler."""
    environment = ENVIRONMENTS[name]() if name != "development" else None
    python = (environment.python, environment.variables()) if environment else (sys.executable, dict(os.environ))
    run(python, "-c", "from relaxc.build.runtime_library import build_runtime; build_runtime()")
    return python


@cache
def trained(*names: str) -> dict[str, str]:
    """Run worker.py with one rank in each environment, and return the digests, which all ranks must agree on."""
    rendezvous = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "WORLD_SIZE": str(len(names))}
    arguments = [Path(__file__).with_name("worker.py")]
    arguments += [] if "oldest" in names else [str(free_port())]  # it has no memberships
    with ExitStack() as stack:
        workers = []
        for rank, (python, variables) in enumerate([built(name) for name in names]):
            own = {**variables, **rendezvous, "RANK": str(rank), "LOCAL_RANK": str(rank)}
            workers.append(stack.enter_context(subprocess.Popen([python, *arguments], env=own, stdout=subprocess.PIPE)))
            stack.callback(workers[-1].kill)
        outputs = [worker.communicate()[0] for worker in workers]
    assert [worker.returncode for worker in workers] == [0] * len(names)
    # Gloo prints to standard output, too, in some versions.
    first, second = (json.loads(re.search(rb'{"DDP".*}', output)[0]) for output in outputs)
    assert first == second
    return first


@pytest.mark.parametrize("name", ENVIRONMENTS)
def test_each_build_trains_to_the_same_bits(name: str) -> None:
    digests = trained(name, name)
    assert digests["exact"] == digests["wrapper"] == digests["DDP"] != digests["compressed"]
    assert digests.items() <= trained("development", "development").items()


@pytest.mark.parametrize("name", ENVIRONMENTS)
def test_the_cxx_standard_is_that_of_each_build(name: str) -> None:
    script = "import torch, relaxc.build.runtime_library as r; print(*r.torch_flags().defines, torch.__config__.show())"
    output = run(built(name), "-c", script)
    assert re.search(r"-std=c\+\+(\d\d)", output)[1] == re.search(r"C\+\+ Version: 20(\d\d)", output)[1]


@pytest.mark.parametrize("names", [("oldest", "newest"), ("clang", "newest")], ids="-with-".join)
def test_different_builds_train_together(names: tuple[str, str]) -> None:
    assert trained(*names).items() <= trained("development", "development").items()


@pytest.mark.parametrize("name", ["oldest", "newest"])
def test_a_build_for_cuda_has_what_the_gpu_path_needs(name: str, tmp_path: Path) -> None:
    """Its NVRTC compiles kernels, and it has the function by which the runtime gets the current stream."""
    source = (ROOT / "runtime" / "kernels" / "device_call.cpp").read_text()
    library, symbol = re.search(r'dlopen\("(.+?)".*?dlsym\(library, "(.+?)"', source, re.DOTALL).groups()
    script = f"""if True:
        import ctypes, os, torch, relaxc
        ctypes.CDLL({library!r}, os.RTLD_NOLOAD).{symbol}
        torch.distributed.ProcessGroupNCCL.Options(is_high_priority_stream=True)._timeout
        print(*relaxc.compile("four_bits", target="cuda").manifest.architectures)
    """
    assert "sm_80 sm_90" in run(built(name), "-c", script)


@pytest.mark.parametrize("name", ["oldest", "newest"])
def test_the_nvrtc_of_a_build_for_cuda_compiles_in_a_process_without_torch(name: str, tmp_path: Path) -> None:
    """The builds of conda-forge are for the CPU, and bring no NVRTC."""
    environment = ENVIRONMENTS[name]()
    check_compiling_without_torch(environment.python, environment.variables(), tmp_path)


def run_on_mock_gpu(version: str, file: str, selection: str) -> None:
    """Run the tests of a file in tests/gpu with this version of torch."""
    folder, variables = (
        FOLDER / f"gpu-{version}",
        {**os.environ, "GPU_TORCH": f"torch=={version}.0", "TEST_GPU": "mock"},
    )
    variables.pop("CUDA_VISIBLE_DEVICES", None)  # tests/conftest.py has hidden the GPUs.
    if version == "2.7":  # cuobjdump can't read the kernels of its NCCL.
        variables["TEST_NCCL"] = "mock"
    run((sys.executable, variables), ROOT / "tests/gpu/environment.py", folder)
    tests = ["-m", "pytest", ROOT / "tests/gpu" / file, "-k", selection]
    run((folder / "bin/python", variables), ROOT / "tests/gpu/run.py", *tests)


def test_offloaded_shards_train_with_a_torch_whose_hooks_dont_wait_for_their_copies() -> None:
    run_on_mock_gpu("2.11", "test_fully_shard.py", "offloaded")


@pytest.mark.parametrize("version", ["2.7", "2.8", "2.11"])
def test_shards_keep_the_gradients_with_each_way_in_which_fsdp_has_reduced(version: str) -> None:
    run_on_mock_gpu(version, "test_divide_factors.py", "each_gradient")


def test_a_freed_model_leaves_no_context_with_a_torch_whose_events_select_a_gpu() -> None:
    run_on_mock_gpu("2.8", "test_own_process.py", "freed")


def test_the_oldest_torch_refuses_a_membership() -> None:
    with pytest.raises(AssertionError, match="RX0669"):
        run(built("oldest"), "-c", "import relaxc; relaxc.membership('127.0.0.1:1')")
