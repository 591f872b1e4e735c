"""Makes a random script from the rows of interface.py, and from the habits of training loops."""

import math
import random
from collections.abc import Iterator
from dataclasses import replace

import torch

from random_scripts.interface import ARGUMENT, CALL, DDP, FSDP, PASSES, PLAN, SETUP, TORCH, Row, installed_names
from random_scripts.script import COMPRESSED, EXACT, Script

NAMED_SPECS = (EXACT, EXACT, EXACT, COMPRESSED, "late_updates")
LAYOUTS = {"ddp": ((2,), (3,), (4,)), "hsdp": ((2, 1), (2, 1), (3, 1), (2, 2)), "shards": ((2, 1), (2, 2))}
"""The numbers of replicas and shards. A script of the kind `shards` has a flat mesh, which `--shards` splits."""
NEW_OPTIMIZER, STEP = "optimizer = sgd(model)", "step(model, optimizer)"
HABITS = (
    Row(CALL, "evaluate(model)"),
    Row(CALL, NEW_OPTIMIZER),
    Row(CALL, "optimizer.load_state_dict(optimizer.state_dict())"),
    Row(CALL, "reload(model)"),
    Row(CALL, "reload_distributed(model, optimizer)"),
    Row(CALL, "resharded(model).LAYER.requires_grad_(False)"),
    Row(CALL, "resharded(model).requires_grad_(True)"),
    Row(CALL, f"resharded(model).requires_grad_(True); {NEW_OPTIMIZER}"),
    Row(CALL, "reregister_hooks(model.cpu().to(device))"),
    Row(SETUP, "net.LAYER.requires_grad_(False)"),
    Row(PASSES, "backward(model)\nbackward(model)"),
    Row(PASSES, "backward(model)\nnn.utils.clip_grad_norm_(resharded(model).parameters(), 0.5)"),
    Row(PASSES, "backward(model)\noptimizer.zero_grad(set_to_none=False)\nbackward(model)"),
    Row(PASSES, "(penalty(model) + loss(model)).backward()"),
)
HABITS_OF_DDP = (
    Row(PASSES, "backward(model.forward)"),
    Row(SETUP, "backward = lambda model, **arguments: loss(getattr(model, 'forward', model), **arguments).backward()"),
)
HABITS_OF_FSDP = (
    Row(CALL, f"reload(model, assign=True); {NEW_OPTIMIZER}"),
    Row(CALL, "reload(model, lambda net: net.to_empty(device=device)); optimizer.zero_grad()"),
    Row(CALL, "reregister_hooks(model.double().float())"),
    Row(CALL, "resharded(model).head.bias.register_post_accumulate_grad_hook(lambda p: clamp(p.grad))", TORCH),
    Row(SETUP, "replace_parameters(model)"),
    Row(PASSES, "(loss(model) + loss(model)).backward()"),
    Row(PASSES, "backward(model, repeats=2)"),
    Row(PASSES, "(penalty(model) + loss(model, repeats=1)).backward()"),
    Row(PASSES, "chunked(model)"),
    Row(PASSES, "interrupted(model); model.reset_iter_state()\nbackward(model)"),
)


def first_lines(kind: str, layout: tuple[int, ...], arguments: list[str], setup: list[str]) -> list[str]:
    """Return the lines that create the model and its optimizer. Lines of `setup` about `net` precede the wrapping."""
    mesh = f"mesh = mesh_of({math.prod(layout) if kind == 'shards' else ', '.join(map(str, layout))})"
    call = "DistributedDataParallel(net" if kind == "ddp" else "sharded(net, mesh"
    early = [line for line in setup if line.startswith("net.")]
    late = [line for line in setup if line not in early]
    return [mesh, "net = Net()", *early, f"model = {', '.join([call, *arguments])})", *late, NEW_OPTIMIZER]


def allowed_rows(kind: str, layout: tuple[int, ...], draw: random.Random) -> list[Row]:
    rows = [row for name, row in (DDP if kind == "ddp" else FSDP).items() if name in installed_names()]
    rows += 2 * (HABITS + (HABITS_OF_DDP if kind == "ddp" else HABITS_OF_FSDP))
    if kind == "shards":
        # The guide allows `set_requires_all_reduce` only for plain accumulation, so no random line may come between.
        rows = [
            r._replace(source=r.source.replace("\n", "; ")) if "requires_all_reduce" in r.source else r for r in rows
        ]
    if (kind, layout) == ("shards", (2, 1)) and torch.__version__ < "2.16":  # The guide states this fault of torch.
        rows = [row for row in rows if "divide_factor" not in row.source]
    if draw.random() < 0.7:  # Most scripts must reach a plan.
        rows = [row for row in rows if row.automatic == PLAN]
    elif kind != "ddp":
        # With --shards, `set_requires_all_reduce` would change how often a hook runs.
        rows = [row for row in rows if kind != "shards" or "requires_all_reduce" not in row.source]
        rows.append(Row(SETUP, "net.head.weight.grad_dtype = net.head.bias.grad_dtype = torch.float64"))
    return rows


def without_loads_during_prefetch(lines: list[str]) -> Iterator[str]:
    """Leave out the loads before a step's last pass, in which torch may use a frozen layer's old weights."""
    is_last_backward = True
    for line in lines:
        if "set_is_last_backward" in line:
            is_last_backward = "True" in line
        if is_last_backward or not line.startswith("reload"):
            yield line


def random_script(seed: int) -> Script:
    draw = random.Random(seed)
    kind = draw.choice(("ddp", "hsdp", "hsdp", "shards"))
    layout = draw.choice(LAYOUTS[kind])
    rows = allowed_rows(kind, layout, draw)

    def draw_lines(place: str, counts: tuple[int, ...]) -> list[str]:
        units = draw.choice(("model", "model", "model.hidden", "model.head")), draw.choice(("embed", "hidden", "norm"))
        chosen = draw.choices([row.source for row in rows if row.place == place], k=draw.choice(counts))
        return [code.replace("UNIT", units[0]).replace("LAYER", units[1]) for code in chosen]

    lines = []
    for _ in range(draw.randint(2, 5)):
        for line in [*"".join(draw_lines(PASSES, (0, 1, 1)) or "backward(model)").splitlines(), STEP]:
            lines += [*draw_lines(CALL, (0, 0, 0, 1, 1)), line]
    arguments = {source.split("=")[0]: source for source in draw_lines(ARGUMENT, (0, 1, 2))}
    if kind == "ddp" and "requires_grad_(False)" in "".join(lines):
        arguments["find_unused_parameters"] = "find_unused_parameters=True"
    start = first_lines(kind, layout, list(arguments.values()), draw_lines(SETUP, (0, 1, 2)))
    lines = [*start, *lines, "backward(model)", STEP]
    if "embed.requires_grad_(False)" in "".join(lines):
        lines = list(without_loads_during_prefetch(lines))
    script = Script(kind, layout, tuple(lines), draw.choice(NAMED_SPECS), uses_two_hosts=draw.random() < 0.5)
    if draw.random() < 0.35:
        return script
    switches = sorted({draw.randint(1, 3), *draw.sample(range(2, 10), draw.randint(0, 3))})
    return replace(script, spec=draw.choice((EXACT, EXACT, COMPRESSED)), switches=tuple(switches))
