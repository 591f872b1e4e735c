"""Random training scripts for DDP and FSDP2, which must train under `relaxc run` as they do with plain torch.

interface.py    the table of torch's public names, each with a line that uses it
script.py       a script with its settings, and its result
generator.py    makes the script of a seed from these lines, and from the habits of training loops
prelude.py      the model and the functions that a script uses
running.py      runs a script on a worker, and switches plans at the exchanges that the script names
comparison.py   runs a script with relaxc and without it, and gives a verdict
"""
