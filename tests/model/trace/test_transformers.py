"""Traces of Hugging Face models, created from a config without a download."""

from __future__ import annotations

from types import ModuleType

import pytest
import torch
from trace_orders import by_gradient, by_need, sound

from relaxc.model.trace.sample import trace_in_training_mode

pytestmark = pytest.mark.slow

SMALL = {"hidden_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2, "intermediate_size": 32}
TOKENS = torch.arange(16).reshape(2, 8)


@pytest.fixture
def transformers() -> ModuleType:
    """Import the package only in the process that runs these tests, since that takes a second."""
    return pytest.importorskip("transformers")


def within(parts: list[str], layers: str) -> list[str]:
    return [f"{layers}.{layer}.{part}" for layer in range(2) for part in parts]


def test_bert(transformers: ModuleType) -> None:
    model = transformers.BertModel(transformers.BertConfig(vocab_size=50, **SMALL))
    trace = trace_in_training_mode(model, {"input_ids": TOKENS})
    assert sound(trace)
    order = by_need(trace)
    heads = ["attention.self.query", "attention.self.key", "attention.self.value", "attention.output.dense"]
    rest = ["attention.output.LayerNorm", "intermediate.dense", "output.dense", "output.LayerNorm"]
    assert sorted(order[:3]) == [
        f"embeddings.{kind}_embeddings" for kind in ("position", "token_type", "word")
    ]  # fmt: skip
    assert order[3:] == ["embeddings.LayerNorm", *within([*heads, *rest], "encoder.layer"), "pooler.dense"]
    assert by_gradient(trace)[0] == "pooler.dense" and "embeddings" in by_gradient(trace)[-1]


def test_gpt2_with_its_tied_head(transformers: ModuleType) -> None:
    config = transformers.GPT2Config(
        vocab_size=50, n_embd=16, n_layer=2, n_head=2, n_positions=16, bos_token_id=1, eos_token_id=1
    )
    model = transformers.GPT2LMHeadModel(config)
    assert model.lm_head.weight is model.transformer.wte.weight
    trace = trace_in_training_mode(model, {"input_ids": TOKENS, "labels": TOKENS})
    assert sound(trace)
    block = ["ln_1", "attn.c_attn", "attn.c_proj", "ln_2", "mlp.c_fc", "mlp.c_proj"]
    blocks = [f"transformer.{name}" for name in within(block, "h")]
    assert by_need(trace) == ["transformer.wte", "transformer.wpe", *blocks, "transformer.ln_f"]
    assert by_gradient(trace)[0] == "transformer.ln_f"
    assert set(by_gradient(trace)[-2:]) == {"transformer.wte", "transformer.wpe"}


def test_vit(transformers: ModuleType) -> None:
    model = transformers.ViTModel(transformers.ViTConfig(image_size=16, patch_size=8, **SMALL))
    trace = trace_in_training_mode(model, (torch.randn(2, 3, 16, 16),))
    assert sound(trace) and set(trace.weights) == set(dict(model.named_parameters()))
    order = by_need(trace)
    assert order[0] == "embeddings.patch_embeddings.projection" and order[-1] == "pooler.dense"
    first = {name: use.needed for name, use in trace.weights.items()}
    assert first["embeddings.cls_token"] < first["embeddings.position_embeddings"] < first["layernorm.weight"]
    assert by_gradient(trace)[0] == "pooler.dense"
    assert by_gradient(trace)[-1] == "embeddings.patch_embeddings.projection"
