"""Training with ZeRO 3 in the Trainer of transformers, which knows nothing of relaxc: libraries.py CASE...

accelerate knows no backend for DeepSpeed on CPUs, so this script names Gloo.
"""

import json
import sys

import torch
import torch.distributed as dist
from accelerate import DistributedType, PartialState
from engines import compare_ranks
from peft import LoraConfig, get_peft_model
from safetensors.torch import load_file
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments

STEPS, SAVED = 6, 4
DATA = [{"input_ids": row, "labels": row} for row in (torch.arange(8) + torch.arange(128)[:, None] * 7) % 64]
ZERO = {
    "zero_optimization": {"stage": 3, "reduce_bucket_size": 10**6, "stage3_gather_16bit_weights_on_model_save": True},
    **dict.fromkeys(["train_batch_size", "train_micro_batch_size_per_gpu", "gradient_accumulation_steps"], "auto"),
    "gradient_clipping": "auto",
}


def train(case):
    arguments = TrainingArguments(
        case, max_steps=STEPS, learning_rate=3e-3, per_device_train_batch_size=2, gradient_accumulation_steps=2,
        save_steps=SAVED, logging_steps=1, report_to=[], disable_tqdm=True, optim="adamw_torch", deepspeed=ZERO,
    )  # fmt: skip
    model = LlamaForCausalLM.from_pretrained("pretrained")  # Under ZeRO 3, only rank 0 reads the weights.
    if case == "lora":
        model = get_peft_model(model, LoraConfig(target_modules=["q_proj", "v_proj"]))
    trainer = Trainer(model, arguments, train_dataset=DATA, eval_dataset=DATA[:16])
    trainer.train(resume_from_checkpoint=f"full/checkpoint-{SAVED}" if case == "resumed" else None)
    steps = [record for record in trainer.state.log_history if "loss" in record]
    trainer.save_model(f"{case}/final")
    dist.barrier()
    saved = load_file(f"{case}/final/{'adapter_model' if case == 'lora' else 'model'}.safetensors")
    return {
        "losses": [*(step["loss"] for step in steps), trainer.evaluate()["eval_loss"]],
        "norms": [step["grad_norm"] for step in steps],
        "saved": sum(float(tensor.abs().sum()) for tensor in saved.values()),
        **compare_ranks(model),
    }


PartialState._prepare_backend = lambda *_, **__: ("gloo", DistributedType.NO)
dist.init_process_group("gloo")
if dist.get_rank() == 0:
    torch.manual_seed(0)
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 2}
    LlamaForCausalLM(LlamaConfig(vocab_size=64, use_cache=False, **sizes)).save_pretrained("pretrained")
dist.barrier()
torch.manual_seed(1 + dist.get_rank())
for name in sys.argv[1:]:
    result = train(name)
    if dist.get_rank() == 0:
        print(f"\ncase {name} {json.dumps(result)}", flush=True)
dist.destroy_process_group()
