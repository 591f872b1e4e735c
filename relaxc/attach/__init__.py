"""`Plan.attach`, and the hooks that turn the events of a training loop into the calls of a `Worker`.

ddp_hook.py          gets the gradients from the communication hook of DDP
parameter_hooks.py   gets the gradients from the hooks of the parameters, for FSDP2 and `Plan.attach`
loop_hooks.py        reports the forward passes, optimizer steps and loads, which a named spec also needs
"""
