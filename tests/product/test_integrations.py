"""Plans in the training loops of other libraries, on two real workers."""

from __future__ import annotations

import importlib.util
import json
from pathlib import Path

import pytest
from cases import all_cases
from torchrun import GPT2, ROOT, torchrun

LIBRARIES = ["transformers", "accelerate", "lightning", *(["peft"] if all_cases() else [])]
SPECS = ["quickstart", "dpsgd"] if all_cases() else ["quickstart"]


@pytest.mark.parametrize("spec", SPECS)
@pytest.mark.parametrize("library", LIBRARIES)
def test_a_loop_trains_evaluates_saves_and_resumes(library: str, spec: str, tmp_path: Path) -> None:
    if importlib.util.find_spec(library) is None:
        pytest.skip(f"{library} is not installed")
    imports = [GPT2, f"relaxc.integrations.{'transformers' if library == 'peft' else library}"]
    torchrun(ROOT / "tests" / "support" / "library_loops.py", library, spec, str(tmp_path), imports=imports)
    workers = [json.loads((tmp_path / f"rank{rank}.json").read_text()) for rank in range(2)]
    for worker in workers:
        assert worker["resumes"], "a resumed run ends with other weights"
        assert worker["after"] < worker["before"]
        assert worker["dtypes"] == ["torch.bfloat16"]
        assert worker["iterations"] == 6
        if spec == "quickstart":
            assert worker["exchanges"] == 6, "each iteration has one exchange for both of its micro-batches"
    assert workers[0]["after"] == workers[1]["after"], "the evaluation uses the average of the workers"
