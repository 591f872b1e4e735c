"""`make test-versions`: relaxc works with the oldest release of each package that pyproject.toml allows for users."""

import os
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from environments import FOLDER
from folders import DDP_SCRIPTS, ROOT
from ports import free_port

pytestmark = pytest.mark.timeout(900)

PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
PROJECT, BACKEND = PYPROJECT["project"], PYPROJECT["build-system"]["requires"]
EXTRAS = [each for extra in ("cuda", "plot", "lsp") for each in PROJECT["optional-dependencies"][extra]]
OLDEST = [each.replace(">=", "==") for each in (*PROJECT["dependencies"], *EXTRAS, *BACKEND) if ">=" in each]


@pytest.fixture(scope="module", autouse=True)
def _with_the_oldest_packages(tmp_path_factory: pytest.TempPathFactory):
    """Put these packages before those of the development environment, which still supplies torch."""
    folder = FOLDER / "bounds"
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--upgrade", "--only-binary=:all:", "--target", folder]
    subprocess.run([*pip, *OLDEST], check=True)
    with pytest.MonkeyPatch.context() as changes:
        changes.setenv("PYTHONPATH", str(folder), prepend=os.pathsep)
        changes.chdir(tmp_path_factory.mktemp("bounds"))
        yield


def python(*arguments: str | Path, **variables: str) -> str:
    command = [sys.executable, *arguments]
    return subprocess.run(command, env=os.environ | variables, stdout=subprocess.PIPE, text=True, check=True).stdout


def test_the_oldest_packages_are_the_ones_in_use() -> None:
    script = "import sys, importlib.metadata as m; print(*map(m.version, sys.argv[1:]))"
    names, bounds = zip(*(each.split("==") for each in OLDEST), strict=True)
    assert tuple(python("-c", script, *names).split()) == bounds


@pytest.mark.parametrize(
    "command",
    [
        "specs",
        "explain late_updates",
        "simulate local_sgd --workers 2 --task quadratic -o losses.svg",
    ],
)
def test_a_command_works(command: str) -> None:
    assert python("-m", "relaxc", *command.split())


@pytest.mark.parametrize("spec", ["bytegrad", "late_sparse", "low_rank"])
def test_the_oldest_nvrtc_compiles_a_plan(spec: str) -> None:
    """relaxc would prefer the newer NVRTC of the development environment, so it sees only the oldest one."""
    (library,) = (FOLDER / "bounds").glob("nvidia/*/lib/libnvrtc.so.*")
    hide = f"import runpy, relaxc.build.nvrtc as nvrtc; nvrtc._candidates = lambda: [{str(library)!r}]"
    command = f"compile {spec} --target cuda --arch sm_90 -o {spec}"
    python("-c", f"{hide}; runpy.run_module('relaxc', run_name='__main__')", *command.split())
    assert Path(spec, "kernels.sm_90.cubin").exists()


def test_the_wheel_builds() -> None:
    python("-m", "build", "--wheel", "--no-isolation", "--outdir", "dist", ROOT)
    assert list(Path("dist").glob("relaxc-*.whl"))


def test_the_shell_completes_a_spec() -> None:
    line = "relaxc explain late_"
    python(
        "-m", "relaxc", _ARGCOMPLETE="1", COMP_LINE=line, COMP_POINT=str(len(line)), _ARGCOMPLETE_STDOUT_FILENAME="a"
    )
    assert "late_updates" in Path("a").read_text()


def test_the_language_server_works() -> None:
    python("-m", "pytest", "-q", ROOT / "tests/tools/editor/test_lsp.py")


def test_a_script_trains() -> None:
    torchrun = sys.executable, "-m", "torch.distributed.run", f"--master-port={free_port()}", "--nproc-per-node=2"
    python(
        "-m",
        "relaxc",
        "run",
        "--spec",
        "four_bits",
        "--report",
        "report.json",
        "--",
        *torchrun,
        DDP_SCRIPTS / "short.py",
    )
    assert '"four_bits"' in Path("report.json").read_text()
