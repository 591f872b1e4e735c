"""The shapes, roles and dtypes of the parameters of four real models."""

from typing import NamedTuple

from relaxc.predict.traffic import gpt2_parameters


class Weight(NamedTuple):
    shape: tuple[int, ...]
    roles: tuple[str, ...] = ()


Blocks = list[list[Weight]]


def llama(layers: int, width: int, keys: int, hidden: int, is_tied: bool, tokens: int = 128256) -> Blocks:
    attention = [(width,), (width, width), (keys, width), (keys, width), (width, width)]
    perceptron = [(width,), (hidden, width), (hidden, width), (width, hidden)]
    embedding = Weight((tokens, width), ("embedding", "output", "tied") if is_tied else ("embedding",))
    head = [] if is_tied else [Weight((tokens, width), ("output",))]
    return [[embedding], *[list(map(Weight, attention + perceptron))] * layers, [Weight((width,)), *head]]


def resnet50() -> Blocks:
    convolutions, inputs = [(64, 3, 7, 7)], 64
    for width, blocks in ((64, 3), (128, 4), (256, 6), (512, 3)):
        for block in range(blocks):
            shortcut = [(4 * width, inputs, 1, 1)] if block == 0 else []
            convolutions += [(width, inputs, 1, 1), (width, width, 3, 3), (4 * width, width, 1, 1), *shortcut]
            inputs = 4 * width
    with_norms = [Weight(shape) for each in convolutions for shape in (each, each[:1], each[:1])]
    return [[*with_norms, Weight((1000, 2048), ("output",)), Weight((1000,))]]


MODELS = {
    "gpt2": ([[Weight(p.shape, p.roles) for p in gpt2_parameters()]], "f32"),
    "resnet50": (resnet50(), "f32"),
    "llama1b": (llama(16, 2048, 512, 8192, is_tied=True), "f32"),
    "llama8b": (llama(32, 4096, 1024, 14336, is_tied=False), "bf16"),
}
