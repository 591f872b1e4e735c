"""Each public function, method and property has a complete docstring, whose example runs.

An example may use these names without defining them:
- `torch`, `dist` and `relaxc`;
- `model` and its `optimizer`;
- `dataset`, `batches` of pairs `(x, y)`, `loss_fn`, and `train_step()`, which trains one iteration;
- `plan`, and a compiled plan in the folder "plan";
- `relaxed`, the attached plan, unless the example attaches a plan, wraps the model or makes a membership itself;
- a `trainer` of transformers, for two steps;
- `membership` and the `address` of its store. An example that names a membership or a trainer runs on one worker, and every other
  example runs on two workers, in a temporary folder.
"""

import ast
import doctest
import inspect
import re
import textwrap
from annotationlib import Format
from collections.abc import Iterator
from contextlib import chdir
from pathlib import Path
from typing import Any

import pytest
from pool import Pool

import relaxc
from relaxc.cli.main import status


def public_functions() -> Iterator[tuple[str, Any]]:
    """Yield the name and the object of each function, class, method and property that `relaxc.__all__` leads to."""
    for name in relaxc.__all__:
        value = getattr(relaxc, name)
        if inspect.isfunction(value):
            yield name, value
        elif inspect.isclass(value):
            if "__init__" in vars(value) and name not in MADE_BY_RELAXC:
                yield name, value
            bases = [base for base in reversed(value.__mro__) if base.__module__.startswith("relaxc")]
            for member, function in (item for base in bases for item in vars(base).items()):
                is_own = (
                    not member.startswith("_") and f"{name}.{member}" not in DOCUMENTED_BY_TORCH | CALLED_BY_TRAINER
                )
                if is_own and (inspect.isfunction(function) or isinstance(function, property)):
                    yield f"{name}.{member}", function


MADE_BY_RELAXC = {"AttachedPlan", "Membership", "Plan"}
"""Users get these objects from a function, so the constructors are not public."""
DOCUMENTED_BY_TORCH = {
    f"DistributedDataParallel.{member}"
    for member in (
        "forward", "require_backward_grad_sync", "reducer", "process_group", "join", "join_hook", "join_device",
        "join_process_group", "register_comm_hook",
    )
}  # fmt: skip
CALLED_BY_TRAINER = {
    f"ElasticCallback.on_{event}" for event in ("train_begin", "optimizer_step", "prediction_step", "train_end")
}
PUBLIC = dict(public_functions())


def code_of(value: Any) -> Any:
    """Return the plain function of a class, a property or a decorator."""
    if inspect.isclass(value):
        return value.__init__
    return inspect.unwrap(value.fget if isinstance(value, property) else value)


def section(docstring: str, title: str) -> str:
    found = re.search(rf"^{title}:\n((?:(?:    .*)?\n?)+)", docstring, re.MULTILINE)
    return found[1] if found else ""


def raises_itself(function: Any) -> bool:
    tree = ast.parse(textwrap.dedent(inspect.getsource(function)))
    return any(isinstance(node, ast.Raise) and node.exc is not None for node in ast.walk(tree))


@pytest.mark.parametrize("name", PUBLIC)
def test_a_docstring_has_its_sections(name: str) -> None:
    docstring, function = inspect.getdoc(PUBLIC[name]) or "", code_of(PUBLIC[name])
    signature = inspect.signature(function, annotation_format=Format.STRING)
    documented = re.findall(r"^    \**(\w+):", section(docstring, "Args"), re.MULTILINE)
    assert documented == [a for a in signature.parameters if a != "self"], "list each argument under `Args:`"
    if not re.fullmatch(r"None|(Iterator|AbstractContextManager)\[None\]", str(signature.return_annotation)):
        assert section(docstring, "Returns") or section(docstring, "Yields"), "describe the result under `Returns:`"
    checks = getattr(PUBLIC[name], "__post_init__", function)  # The `__init__` of a dataclass has no source.
    if raises_itself(checks) or re.search(r"RX\d\d", docstring):
        assert section(docstring, "Raises"), "list the errors under `Raises:`"
    assert ">>> " in section(docstring, "Example"), "add an `Example:` with `>>>`; this file lists the names it may use"


def training_names() -> dict[str, Any]:
    import torch
    import torch.distributed as dist

    model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Linear(16, 1))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    batches = [(torch.randn(4, 8), torch.randn(4, 1)) for _ in range(4)]
    loss_fn = torch.nn.functional.mse_loss

    def train_step() -> None:
        optimizer.zero_grad()
        loss_fn(model(batches[0][0]), batches[0][1]).backward()
        optimizer.step()

    return {
        "torch": torch, "dist": dist, "relaxc": relaxc, "model": model, "optimizer": optimizer, "batches": batches,
        "dataset": torch.utils.data.TensorDataset(torch.randn(64, 8), torch.randn(64, 1)), "loss_fn": loss_fn,
        "train_step": train_step, "plan": relaxc.compile("four_bits"),
    }  # fmt: skip


def is_elastic(example: str) -> bool:
    return "membership" in example or "trainer." in example


def run_example(_rank: int, _workers: int, name: str, example: str, folder: str) -> str:
    """Run an example on a worker, and return the report of its failures."""
    import torch.distributed as dist

    names, report = training_names(), []
    if is_elastic(example):
        dist.destroy_process_group()
        store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
        names["address"] = f"127.0.0.1:{store.port}"
    if "trainer." in example:
        from trainers import make_trainer

        names["trainer"] = make_trainer(Path(folder), max_steps=2)
    elif not re.search(r"\.attach\(|relaxc\.(DistributedDataParallel|membership)\(", example):
        names["membership"] = relaxc.membership(names["address"]) if "address" in names else None
        names["relaxed"] = names["plan"].attach(names["model"], names["optimizer"], membership=names["membership"])
    test = doctest.DocTestParser().get_doctest(example, names, name, None, None)
    with chdir(folder):
        doctest.DocTestRunner(verbose=False, optionflags=doctest.ELLIPSIS).run(
            test, out=report.append, clear_globs=False
        )
    if "relaxed" in test.globs:
        test.globs["relaxed"].detach()
    return "".join(report)


SLOW_EXAMPLES = {"ElasticCallback": pytest.mark.slow, "last_checkpoint": pytest.mark.slow}


@pytest.mark.parametrize("name", [pytest.param(name, marks=SLOW_EXAMPLES.get(name, ())) for name in PUBLIC])
def test_the_example_of_a_docstring_runs(name: str, pool: Pool, tmp_path: Path) -> None:
    example = section(inspect.getdoc(PUBLIC[name]) or "", "Example")
    if '"plan"' in example:
        assert status(["compile", "four_bits", "-o", str(tmp_path / "plan")]) == 0
    for report in pool.run(run_example, 1 if is_elastic(example) else 2, name, example, str(tmp_path)):
        assert not report, report
