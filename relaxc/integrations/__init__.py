"""Brings a plan into frameworks and scripts. Each patch of torch or DeepSpeed belongs here.

    ddp/         the wrapper `relaxc.DistributedDataParallel`
    fsdp/        FSDP2
    hsdp/        the option --shards, which turns the flat mesh of FSDP2 into an HSDP mesh
    deepspeed/   ZeRO
    explicit/    `relaxc.Exchange` and `relaxc.comm_hook`, for a script with its own collectives
    run/         the code that `relaxc run` and `relaxc predict` start within a script

The modules at the top serve several of these folders.
"""
