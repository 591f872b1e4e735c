"""Ordinary models whose forward pass asks for the values of tensors. Each has an untied head that is registered first."""

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from role_models import SMALL, TOKENS
from torch import nn

X = torch.linspace(-1, 1, 48).reshape(6, 8)


class HeadFirst(nn.Module):
    """Has the layers `head` and `body`, and the further `modules`. `forward` gets this module and the body's result."""

    def __init__(self, forward: Callable[[Any, torch.Tensor], Any], **modules: nn.Module) -> None:
        super().__init__()
        self.head, self.call = nn.Linear(8, 4), forward
        for name, module in (modules | {"body": nn.Linear(8, 8)}).items():
            self.add_module(name, module)

    def forward(self, x: torch.Tensor) -> Any:
        return self.call(self, self.body(x))


def looking(look: Callable[[torch.Tensor], Any]) -> HeadFirst:
    """Return a model that calls `look` with the result of each layer."""

    def forward(m: HeadFirst, hidden: torch.Tensor) -> dict[str, torch.Tensor]:
        look(hidden)
        look(logits := m.head(hidden))
        return {"loss": logits.square().mean()}

    return HeadFirst(forward)


def with_experts(route: Callable[[Any, torch.Tensor, torch.Tensor], torch.Tensor]) -> HeadFirst:
    """Return a mixture of experts. `route` gets the experts, their input, and the number of each row's expert."""

    def forward(m: HeadFirst, hidden: torch.Tensor) -> dict[str, torch.Tensor]:
        weights, choices = (m.gate(hidden) + 9 * torch.eye(3).repeat(2, 1)).softmax(1).max(1)  # No expert is idle.
        return {"loss": m.head(route(m.experts, hidden, choices) * weights[:, None]).square().mean()}

    return HeadFirst(forward, gate=nn.Linear(8, 3), experts=nn.ModuleList(nn.Linear(8, 8) for _ in range(3)))


def by_masks(experts: nn.ModuleList, x: torch.Tensor, choices: torch.Tensor) -> torch.Tensor:
    y = torch.zeros_like(x)
    for index, expert in enumerate(experts):
        if (rows := choices == index).any():
            y[rows] = expert(x[rows])
    return y


def of_transformers(class_name: str, **configuration: Any) -> nn.Module:
    import transformers  # takes a second, so only the tests that need it pay

    kind = getattr(transformers, class_name)
    model: nn.Module = kind(kind.config_class(vocab_size=50, tie_word_embeddings=False, **configuration))
    name = "cls" if hasattr(model, "cls") else "lm_head"
    model._modules = {name: model._modules[name], **model._modules}
    return model


TEXT = {"input_ids": TOKENS, "labels": TOKENS, "attention_mask": torch.ones_like(TOKENS)}
OF_TRAINER = TEXT | {"num_items_in_batch": torch.tensor(16)}
BART = {"d_model": 16, "encoder_layers": 1, "decoder_layers": 1, "encoder_ffn_dim": 32, "decoder_ffn_dim": 32}
MODELS: dict[str, tuple[Callable[[], nn.Module], dict[str, torch.Tensor], str]] = {
    "gpt2": (partial(of_transformers, "GPT2LMHeadModel", n_embd=16, n_layer=2, n_head=2), OF_TRAINER, "lm_head"),
    "llama": (partial(of_transformers, "LlamaForCausalLM", **SMALL), OF_TRAINER, "lm_head"),
    "bert": (partial(of_transformers, "BertForMaskedLM", **SMALL), TEXT, "cls.predictions.decoder"),
    "mixtral": (partial(of_transformers, "MixtralForCausalLM", **SMALL, num_key_value_heads=2), OF_TRAINER, "lm_head"),
    "opt": (partial(of_transformers, "OPTForCausalLM", **SMALL, ffn_dim=32), TEXT, "lm_head"),
    "bart": (partial(of_transformers, "BartForConditionalGeneration", **BART), TEXT, "lm_head"),
    "experts": (partial(with_experts, by_masks), {"x": X}, "head"),
    "nan": (partial(looking, lambda y: bool(y.isnan().any())), {"x": X}, "head"),
    "item": (partial(looking, lambda y: f"{y.mean().item():.3f}"), {"x": X}, "head"),
    "numpy": (partial(looking, lambda y: y.detach().numpy()), {"x": X}, "head"),
}
"""By name, a function that makes the model, a batch, and the name of the output layer."""
