"""Changes DeepSpeed so that it trains in a test: on any CPU, quickly and quietly."""

import gc
import sys
import warnings

import deepspeed
import deepspeed.runtime.zero.muon.muon_optimizer  # This import is slow, so it precedes the fork of the ranks.

# It would compile an extension for all-reduces through shared memory, which assumes that all ranks are on one host.
sys.modules["deepspeed.comm.torch"].build_shm_op = lambda: None
deepspeed.utils.logger.setLevel("ERROR")
type(deepspeed.get_accelerator()).is_fp16_supported = lambda _: True  # It asks for a CPU that is fast with fp16.
warnings.showwarning = lambda *_: None  # torch warns in each collective call of DeepSpeed.
gc.freeze()  # DeepSpeed often collects garbage.
