"""Rewords advice and errors under `relaxc run`, since an unchanged script calls neither `attach` nor `relaxed`."""

from __future__ import annotations

import os
import re

from relaxc.run_environment import SPEC

WORDS = {
    "relaxed.no_sync()": "model.no_sync()",
    "relaxed.join()": "model.join()",
    " after attach": " after the first training pass",
    " before attach": " before the first training pass",
    " at attach": " in the first training pass",
    "call attach": "begin to train",
    "calls attach": "runs a training pass",
    "attach with offload=True": "use `relaxc run --offload`",
    "pass offload=True": "use `relaxc run --offload`",
    "or raise `timeout`": "or raise the `timeout` of init_process_group",
    "pass attach(..., scaler=scaler)": "use a GradScaler",
    ", or call model.attach(scaler=scaler)": "",
    "; with attach(), detach and attach again": "",
    ", and was not given to attach": ", which has a newer optimizer",
    ", or detach() first": "",
    " that you pass to attach": "",
}
"""Phrases of messages, with their counterparts for such a script."""

WRAP_AGAIN = "wrap the model in DistributedDataParallel again after the change, and create a new optimizer"
OTHER_SPEC = "or choose a spec that only compresses gradients, such as quickstart"

HELP = {
    "RX0402": "leave a parameter of the wrapped model unfrozen",
    "RX0409": "convert or shard the model before you wrap it",
    "RX0410": WRAP_AGAIN,
    "RX0413": WRAP_AGAIN,
    "RX0418": WRAP_AGAIN,
    "RX0605": "look for code that changes weights, gradients or the optimizer on some workers only, and use the same "
    "kind of device and the same build of torch on all workers",
    "RX0614": "use one GradScaler, and create it before the first training pass",
    "RX0616": f"call the wrapped model itself, not its parts; {OTHER_SPEC}",
    "RX0619": f"change the weights before optimizer.step(); {OTHER_SPEC}",
}
"""By error code, the help to show if the original help still names relaxc's API after WORDS were replaced."""

API = re.compile(r"relaxed\.|\b(at|de)tach\b")


def reword(text: str, code: str = "") -> str:
    """Return `text` for the user of this process. `code` is given if the text is the help of an error."""
    if SPEC not in os.environ:
        return text
    for phrase, counterpart in WORDS.items():
        text = text.replace(phrase, counterpart)
    return HELP.get(code, text) if API.search(text) else text
