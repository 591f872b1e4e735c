"""`make test-versions`: builds the runtime and trains with the oldest supported torch, and with other compilers."""

import json
import os
import re
import subprocess
import sys
from contextlib import ExitStack
from functools import cache
from pathlib import Path

import pytest
from environments import FOLDER, OLDEST, Environment, newest_toolchain, program, with_pip
from folders import ROOT
from nvrtc_of_torch import check_compiling_without_torch
from ports import free_port

pytestmark = pytest.mark.timeout(3600)  # the first run downloads several gigabytes

ENVIRONMENTS = {
    "oldest": lambda: Environment(with_pip("oldest", OLDEST), "g++"),
    "newest": lambda: newest_toolchain("newest"),
    "clang": lambda: Environment(Path(sys.executable), Path(program("clang++")).name),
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
    arguments = [Path(__file__).with_name("worker.py"), str(free_port())]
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
    environment = ENVIRONMENTS[name]()
    check_compiling_without_torch(environment.python, environment.variables(), tmp_path)


@pytest.mark.parametrize(
    ("file", "selection"), [("test_divide_factors.py", "each_gradient"), ("test_own_process.py", "freed")]
)
def test_the_workarounds_for_the_oldest_torch_hold_on_the_mock_gpu(file: str, selection: str) -> None:
    folder, variables = FOLDER / "gpu-oldest", {**os.environ, "GPU_TORCH": OLDEST, "TEST_GPU": "mock"}
    variables.pop("CUDA_VISIBLE_DEVICES", None)  # tests/conftest.py has hidden the GPUs.
    run((sys.executable, variables), ROOT / "tests/gpu/environment.py", folder)
    tests = ["-m", "pytest", ROOT / "tests/gpu" / file, "-k", selection]
    run((folder / "bin/python", variables), ROOT / "tests/gpu/run.py", *tests)
