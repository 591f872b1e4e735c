"""Workers that differ or are missing at attach. Every worker raises an error that names the difference or the rank."""

from functools import cache
from typing import Any

import pytest
from families import FAMILIES
from pool import Pool
from worker_processes import NEVER, WorkerProcesses

pytestmark = pytest.mark.slow
SPEC = "relax gradients { compress = 8bit }"


def make_model() -> Any:
    from torch import nn

    return nn.Sequential(nn.Linear(6, 4), nn.BatchNorm1d(4), nn.Linear(4, 4))


# --- ways in which the last worker differs: each returns (model, spec, arguments of attach)


def other_spec(model: Any) -> Any:
    return model, "relax updates", {}


def other_setting(model: Any) -> Any:
    return model, "relax gradients { compress = quadratic }", {}


def extra_parameter(model: Any) -> Any:
    from torch import nn

    return nn.Sequential(*model, nn.Linear(4, 1, bias=False)), SPEC, {}


def other_shape(model: Any) -> Any:
    from torch import nn

    model[2] = nn.Linear(4, 5)
    return model, SPEC, {}


def other_dtype(model: Any) -> Any:
    model[2].double()
    return model, SPEC, {}


def other_stride(model: Any) -> Any:
    from torch import nn

    model[0].weight = nn.Parameter(model[0].weight.detach().t().contiguous().t())
    return model, SPEC, {}


def frozen(model: Any) -> Any:
    model[0].bias.requires_grad_(False)
    return model, SPEC, {}


def other_buffer(model: Any) -> Any:
    import torch

    model.register_buffer("mask", torch.zeros(3))
    return model, SPEC, {}


def checks(model: Any) -> Any:
    return model, SPEC, {"check_every": 2}


def scales(model: Any) -> Any:
    import torch

    return model, SPEC, {"scaler": torch.amp.GradScaler("cpu")}


def other_relaxc(model: Any) -> Any:
    import relaxc

    relaxc.version.__version__ = "0.0.0-other"
    return model, SPEC, {}


def other_torch(model: Any) -> Any:
    import torch

    from relaxc.build.runtime_library import load_runtime

    load_runtime()  # or attach would build one for the pretended version
    torch.__version__ = torch.torch_version.TorchVersion("2.9.1+cu128")
    return model, SPEC, {}


def sparse(model: Any) -> Any:
    from torch import nn

    model.append(nn.Embedding(10, 4, sparse=True))
    return model, SPEC, {}


def smaller_pieces(model: Any) -> Any:
    return model, SPEC, {"piece_bytes": 8}


DIFFERENCES = {
    "other_spec": ["differ in plan: rank 0 has <text> (", ", rank 2 has <text> ("],
    "other_setting": ["differ in the spec's settings: rank 0 has ", ", rank 2 has `compress = quadratic`"],
    "extra_parameter": ["differ in parameter: rank 0 has none, rank 2 has 3.weight f32[1, 4]"],
    "other_shape": ["differ in parameter: rank 0 has 2.weight f32[4, 4]", "rank 2 has 2.weight f32[5, 4]"],
    "other_dtype": ["differ in parameter: rank 0 has 2.weight f32[4, 4]", "rank 2 has 2.weight f64[4, 4]"],
    "other_stride": ["0.weight f32[4, 6] stride [6, 1], rank 2 has 0.weight f32[4, 6] stride [1, 4]"],
    "frozen": ["differ in parameter: rank 0 has 0.bias f32[4]", "rank 2 has 1.weight f32[4]"],
    "other_buffer": ["differ in buffer: rank 0 has 1.running_mean torch.float32[4], rank 2 has mask torch.float32[3]"],
    "checks": ["differ in argument of attach: rank 0 has check_every = 100, rank 2 has check_every = 2"],
    "scales": ["differ in argument of attach: rank 0 has scaler = False, rank 2 has scaler = True"],
    "other_relaxc": ["differ in version of relaxc: rank 0 has ", ", rank 2 has 0.0.0-other"],
    "smaller_pieces": ["ranks 0 and 2 differ in the sizes of their messages"],
}


def differ(rank: int, workers: int, names: list[str]) -> list[tuple[str, str, bool]]:
    """Attach once for each name. The last worker differs.

    Return for each (name of the error, its text, whether the parameters are unchanged).
    """
    import torch

    import relaxc

    versions = relaxc.version.__version__, torch.__version__
    results = []
    for name in names:
        model, spec, arguments = make_model(), SPEC, {}
        if rank == workers - 1:
            model, spec, arguments = globals()[name](model)
        before = [p.detach().clone() for p in model.parameters()]
        plan = make_plan(spec, arguments.pop("piece_bytes", None))
        kind, text = attach(plan, model, arguments)
        same = all(torch.equal(a, b) for a, b in zip(before, model.parameters(), strict=True))
        results.append((kind, text, same))
        relaxc.version.__version__, torch.__version__ = versions
    return results


def test_workers_may_have_different_versions_of_torch(pool: Pool) -> None:
    """`make test-versions` trains real pairs."""
    assert [results[0][1] for results in pool.run(differ, 2, ["other_torch"])] == ["attached"] * 2


@cache
def make_plan(spec: str, piece_bytes: int | None) -> Any:
    import msgspec

    import relaxc

    plan = relaxc.compile(spec)
    if piece_bytes is None:
        return plan
    return type(plan)(msgspec.structs.replace(plan.manifest, piece_bytes=piece_bytes), plan.runtime, plan.folder)


def attach(plan: Any, model: Any, arguments: dict[str, Any]) -> tuple[str, str]:
    import torch

    from relaxc.errors import RelaxError

    try:
        plan.attach(model, torch.optim.SGD(model.parameters(), lr=0.1), timeout=NEVER, **arguments).detach()
    except RelaxError as error:
        return type(error).__name__, str(error)
    return "", "attached"


@pytest.fixture(scope="module")
def differing(pool: Pool) -> list[dict[str, tuple[str, str, bool]]]:
    """The results by rank and name."""
    names = [*DIFFERENCES, "sparse"]
    return [dict(zip(names, answer, strict=True)) for answer in pool.run(differ, 3, names)]


@pytest.mark.parametrize("name", DIFFERENCES)
def test_every_worker_names_the_first_difference(differing: Any, name: str) -> None:
    for answers in differing:
        kind, text, same = answers[name]
        assert kind == "ExchangeError"
        assert text.startswith("RX0601: ")
        assert all(part in text for part in DIFFERENCES[name]), text
        assert same, "a failed attach must not change the parameters"


def test_a_refusal_on_one_worker_ends_attach_on_all(differing: Any) -> None:
    kinds = [answers["sparse"][0] for answers in differing]
    assert kinds == ["AttachFailedError", "AttachFailedError", "ModelError"]
    assert differing[2]["sparse"][1].startswith("RX0406: module 3 makes sparse gradients")
    for answers in differing[:2]:
        assert answers["sparse"][1].startswith(
            "RX0601: the plan could not be attached on rank 2: module 3 makes sparse gradients (RX0406)"
        )


# --- absent workers


def test_a_worker_may_be_late_within_the_timeout(processes: WorkerProcesses) -> None:
    early, late = processes.start_group("arrive", 2, spec=FAMILIES["exact"], ranks={1: {"late": True}})
    processes.wait_for(early, "waiting")
    late.tell("go")
    processes.wait([early, late])
    assert (early.status, late.status) == (0, 0)


def test_absent_workers_are_named_and_are_told_that_the_others_gave_up(processes: WorkerProcesses) -> None:
    """Only one worker is in time, so the short timeout can't affect a healthy worker."""
    ranks = {1: {"late": True}, 2: {"late": True}}
    early, late, _ = processes.start_group("arrive", 3, spec=FAMILIES["exact"], timeout=1, ranks=ranks)
    processes.wait([early])
    assert "RX0602: rank 0: rank 1, 2 did not begin training within 1 s" in early.event("error")["text"]
    late.tell("go")
    processes.wait([late])
    told = "RX0602: rank 1: the other workers waited 1 s for this one to begin training, and gave up"
    assert told in late.event("error")["text"]
