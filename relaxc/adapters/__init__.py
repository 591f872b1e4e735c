"""Hands the gradients of torch or DeepSpeed to a `Worker`. No other folder uses their private names.

    ddp/hook.py        the communication hook of torch's DistributedDataParallel
    parameters.py      the hooks of the parameters, for FSDP2 and `Plan.attach`
    zero/exchange.py   a direct call before ZeRO's step
    explicit/          the script's own calls: `relaxc.Exchange` and `relaxc.comm_hook`

A named spec also needs the optimizer's steps and the forward passes, which loop/ reports.
"""
