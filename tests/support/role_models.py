"""Tiny models of well-known architectures, each with a batch and with the roles that its parameters have."""

from collections.abc import Mapping
from fnmatch import fnmatchcase
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.nn import functional

TOKENS = torch.arange(16).reshape(2, 8)
IMAGES = torch.linspace(-1, 1, 2 * 3 * 16 * 16).reshape(2, 3, 16, 16)
SMALL = {"hidden_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2, "intermediate_size": 32}
TEXT = {"input_ids": TOKENS, "labels": TOKENS}
PICTURES = {"pixel_values": IMAGES, "labels": torch.tensor([0, 1])}


class WithoutModules(nn.Module):
    """A language model that calls the operations itself. The names of its parameters say nothing."""

    def __init__(self) -> None:
        super().__init__()
        shapes = {"a": (50, 16), "b": (12, 16), "c": (16,), "d": (16,), "e": (16, 16), "f": (16,), "g": (16,)}
        for name, shape in shapes.items():
            self.register_parameter(name, nn.Parameter(torch.randn(shape)))

    def forward(self, input_ids: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        p = dict(self.named_parameters())
        x = functional.embedding(input_ids, p["a"]) + p["b"][: input_ids.shape[1]]
        x = x + torch.relu(functional.layer_norm(x, (16,), p["c"], p["d"]) @ p["e"] + p["f"])
        x = (1 + p["g"]) * x * torch.rsqrt(x.square().mean(-1, keepdim=True) + 1e-6)
        return {"loss": functional.cross_entropy((x @ p["a"].T).flatten(0, 1), labels.flatten())}


class Architecture(NamedTuple):
    """A class of transformers with the arguments of its configuration. `roles` has patterns of names for each role."""

    class_name: str
    configuration: Mapping[str, Any]
    batch: Mapping[str, torch.Tensor]
    roles: Mapping[str, str]

    def model(self) -> nn.Module:
        torch.manual_seed(0)
        if not self.class_name:
            return WithoutModules()
        import transformers  # takes a second, so only the tests that need it pay

        kind = getattr(transformers, self.class_name)
        model: nn.Module = kind(kind.config_class(**self.configuration))
        return model

    def names(self, role: str, model: nn.Module) -> set[str]:
        """Return the names of the parameters that must have `role`."""
        patterns = self.roles.get(role, "").split()
        return {name for name, _ in model.named_parameters() if any(fnmatchcase(name, each) for each in patterns)}


ARCHITECTURES = {
    "gpt2": Architecture(
        "GPT2LMHeadModel",
        {"vocab_size": 50, "n_embd": 16, "n_layer": 2, "n_head": 2, "bos_token_id": 1, "eos_token_id": 1},
        TEXT,
        {"embedding": "*.wte.* *.wpe.*", "output": "*.wte.*", "tied": "*.wte.*", "norm": "*.ln_*", "bias": "*.bias"}
        | {"transposed": "*.c_*.weight"},
    ),
    "llama": Architecture(
        "LlamaForCausalLM",
        {"vocab_size": 50, **SMALL},
        TEXT,
        {"embedding": "*.embed_tokens.*", "output": "lm_head.*", "norm": "*norm.*"},
    ),
    "bert": Architecture(
        "BertForMaskedLM",
        {"vocab_size": 50, **SMALL},
        TEXT,
        {"embedding": "*_embeddings.*", "output": "*.word_*", "tied": "*.word_*", "norm": "*Norm.*", "bias": "*.bias"},
    ),
    "t5": Architecture(
        "T5ForConditionalGeneration",
        {"vocab_size": 50, "d_model": 16, "d_kv": 8, "d_ff": 32, "num_layers": 2, "decoder_start_token_id": 0},
        TEXT,
        {"embedding": "shared.* *.relative_*", "output": "shared.*", "tied": "shared.*", "norm": "*layer_norm.*"},
    ),
    "vit": Architecture(
        "ViTForImageClassification",
        {"image_size": 16, "patch_size": 8, **SMALL},
        PICTURES,
        {"embedding": "*.cls_token *.position_*", "output": "classifier.weight", "norm": "*norm*", "bias": "*.bias"},
    ),
    "resnet": Architecture(
        "ResNetForImageClassification",
        {"embedding_size": 8, "hidden_sizes": [8, 16], "depths": [1, 1]},
        PICTURES,
        {"output": "classifier.1.weight", "norm": "*.normalization.*", "bias": "*.bias"},
    ),
    "without modules": Architecture(
        "",
        {},
        TEXT,
        {"embedding": "a b", "output": "a", "tied": "a", "norm": "c d g", "bias": "d f", "transposed": "e"},
    ),
}
