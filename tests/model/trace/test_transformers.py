"""Traces of Hugging Face models, created from a config without a download."""

import subprocess
import sys
from pathlib import Path
from types import ModuleType

import pytest
import torch
from ordinary_models import of_transformers
from trace_orders import by_gradient, by_need, sound
from waiting import HANG

import relaxc
from relaxc.model.parameters import read_parameters
from relaxc.model.trace.sample import trace_in_training_mode
from relaxc.plan.guessed_roles import guess_warnings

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


@pytest.mark.parametrize("way", ["hidden states", "compiled", "reentrant", "LoRA", "compiled LoRA", "reentrant LoRA"])
def test_a_language_model_names_its_output_layer(way: str) -> None:
    model = of_transformers("LlamaForCausalLM", **SMALL, use_cache=False, output_hidden_states=True)
    if "reentrant" in way:
        model.gradient_checkpointing_enable({"use_reentrant": True})
    if "LoRA" in way:
        peft = pytest.importorskip("peft")
        model = peft.get_peft_model(model, peft.LoraConfig(target_modules="all-linear"))
    if "compiled" in way:
        model = torch.compile(model, backend="aot_eager")
    manifest = relaxc.compile("relax gradients for output\nrelax gradients", model=model, sample=TOKENS).manifest
    parameters = read_parameters(model, trace=manifest.trace).parameters
    assert [p.name for p in parameters if "output" in p.roles] == ([] if "LoRA" in way else ["lm_head.weight"])
    assert not guess_warnings(manifest, parameters, manifest.trace)


LLAMA_8B = """
import atexit, pathlib, torch, transformers
atexit.register(lambda: print(pathlib.Path("/proc/self/status").read_text()))
sizes = dict(vocab_size=128256, hidden_size=4096, intermediate_size=14336, num_key_value_heads=8, num_hidden_layers=32)
with torch.device("meta"):
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(**sizes))
"""


def test_a_model_that_is_too_large_for_the_host_is_exported(tmp_path: Path) -> None:
    (tmp_path / "large.py").write_text(LLAMA_8B)
    command = [sys.executable, "-m", "relaxc", "compile", "allreduce", "--model=large:model", "--sample=i64[4,4096]"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, check=True, text=True, timeout=HANG)
    assert "which reads 291 weights" in done.stdout and "for real" not in done.stderr
    assert int(done.stdout.partition("VmHWM:")[2].split()[0]) * 1024 < 2e9
