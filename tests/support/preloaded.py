"""Imports the modules that most workers need. The fork server of the pool does so once, and its workers share them."""

import gc
import importlib
import os
import sys

from relaxc.build.cache import fingerprint
from relaxc.build.compiler import OPTIMIZE
from relaxc.compiler.pipeline import manifest_of
from relaxc.compiler.syntax.diagnostics import Source
from relaxc.elastic import agreement

MODULES = (
    "loops",
    "numpy.testing",
    "relaxc.integrations.ddp.models",
    "relaxc.predict.ranking",
    "relaxc.compiler.reference.interpreter",
    "torch._dynamo",  # for torch.optim
    "torch.distributed.checkpoint",
    "torch.distributed.fsdp",
    "torch.distributed.optim",
)

sys.modules["triton"] = None  # No test needs it, and at exit its bindings would report frozen objects as leaks.
for module in MODULES:
    importlib.import_module(module)
fingerprint()
# The first compilation loads the grammar, the built-in specs and the templates.
manifest_of(Source("warm-up", "relax with choco"), {}, "warm-up")
agreement.RETURN_TIME = 0.0  # no member returns to the new store of a test
os.environ[OPTIMIZE] = "0"  # The first test that needs workers may have the marker `optimized`.
gc.freeze()  # a collection in a worker then visits only what tests have made
