"""`relaxc.DistributedDataParallel`, and how `relaxc run` puts it in the place of torch's class."""

# Under `relaxc run`, importing torch imports this folder's modules. Import torch first, so that none of them is only
# half imported at that time.
import torch  # noqa: F401
