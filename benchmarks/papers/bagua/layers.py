"""Divides a model into layers for the emulated accelerator."""

from torch import Size, Tensor, nn


def multiplications(model: nn.Module, batch: tuple[Tensor, ...]) -> dict[nn.Parameter, int]:
    """Return how many multiplications each parameter takes part in, for one token or one image."""
    uses: dict[nn.Module, int] = {layer: 0 for layer in model.modules() if isinstance(layer, nn.Embedding)}

    def count_pixels(layer: nn.Module, _inputs: object, output: Tensor) -> None:
        uses[layer] = output[0, 0].numel()

    hooks = [layer.register_forward_hook(count_pixels) for layer in model.modules() if isinstance(layer, nn.Conv2d)]
    model(*batch)
    for hook in hooks:
        hook.remove()
    return {p: p.numel() * uses.get(layer, 1) for layer in model.modules() for p in layer.parameters(recurse=False)}


def layers_of(model: nn.Module, batch: tuple[Tensor, ...]) -> list[tuple[list[Size], int]]:
    """Return the shapes and the multiplications of each layer: a matrix or a kernel with the vectors that follow it."""
    work = multiplications(model, batch)
    groups: list[list[nn.Parameter]] = []
    for parameter in work:
        if parameter.ndim > 1:
            groups.append([])
        groups[-1].append(parameter)
    return [([p.shape for p in group], sum(work[p] for p in group)) for group in groups]
