"""Turns the events of a training loop into calls of a `Worker`, and defines `Plan` and `AttachedPlan`.

A hook on a model, an optimizer or a GradScaler belongs here if it reports an event to a worker. A patch of a framework
belongs in relaxc/integrations/.

    start.py             connects the processes, and returns a `Worker`
    ddp_hook.py          gets the gradients from DDP's communication hook
    parameter_hooks.py   gets the gradients from the hooks of the parameters, for FSDP2 and `Plan.attach`
    loop_hooks.py        registers the hooks on forward passes, steps, saves and loads, which a named spec also needs
"""
