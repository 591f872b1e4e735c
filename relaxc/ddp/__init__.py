"""`relaxc.DistributedDataParallel`, and how `relaxc run` puts it in the place of torch's class."""

# Under `relaxc run`, the import of torch imports this folder's modules. None of them may be half imported by then.
import torch  # noqa: F401
