"""The recipes of the guide let Lightning and Trainer resume on hosts without a shared disk."""

import importlib.util
import subprocess
from pathlib import Path

import pytest
import torch
from checkpoint_guide import GUIDE, recipe_with
from folders import DDP_SCRIPTS
from torchrun import GPT2, on_two_workers, output_of, start
from waiting import HANG

pytestmark = pytest.mark.slow

IMPORTS = {"lightning": ["lightning"], "transformers": [GPT2, "transformers.trainer"]}


def launch(library: str, folder: Path, monkeypatch: pytest.MonkeyPatch) -> subprocess.Popen[str]:
    if importlib.util.find_spec(library) is None:
        pytest.skip(f"{library} is not installed")
    monkeypatch.chdir(folder)
    monkeypatch.setenv("LIBRARY", library)
    command = on_two_workers(DDP_SCRIPTS / "own_disks.py", *IMPORTS[library])
    return start("-m", "relaxc", "run", "--spec", "late_signs", "--", *command)


@pytest.mark.parametrize(("library", "workers"), [("lightning", 2), ("lightning", 4), ("transformers", 2)])
def test_each_host_resumes_from_its_own_disk(library: str, workers: int, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("RECIPE", recipe_with(f"from {library}"))
    monkeypatch.setenv("WORKERS", str(workers))
    output = output_of(launch(library, tmp_path, monkeypatch))
    assert "step 6: the plan resumes from each rank's own state" in output, output
    results = [torch.load(tmp_path / f"rank{rank}.pt") for rank in range(workers)]
    assert not torch.equal(results[0]["resumed"], results[-1]["resumed"]), "the hosts have their own weights"
    for result in results:
        assert result["steps"] == 6 and torch.equal(result["resumed"], result["uninterrupted"])
        # The processes of a host exchange whole gradients.
        assert workers > 2 or result["bytes"] < 0.1 * result["resumed"].nbytes
    if library == "lightning":
        assert [len(list(tmp_path.glob(f"host{host}/whole/*"))) for host in range(2)] == [1, 1], "old files are removed"


def test_the_error_of_a_host_without_a_checkpoint_names_the_recipe(tmp_path: Path, monkeypatch) -> None:
    output, _ = launch("lightning", tmp_path, monkeypatch).communicate(timeout=HANG)
    assert "RX0606" in output and '"Hosts without a shared disk" in the guide "Save and resume"' in output, output
    assert GUIDE.startswith("# Save and resume\n") and "# Hosts without a shared disk\n" in GUIDE
