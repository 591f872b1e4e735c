"""Connects plans with frameworks and unchanged scripts. Each patch of DDP, FSDP2 or DeepSpeed belongs here.

    ddp/         the wrapper `relaxc.DistributedDataParallel`
    fsdp/        FSDP2
    hsdp/        the option --shards, which turns the flat mesh of FSDP2 into an HSDP mesh
    deepspeed/   ZeRO
    trainer/     `relaxc.ElasticCallback`, for the Trainer of transformers
    explicit/    `relaxc.Exchange` and `relaxc.comm_hook`, for a script with its own collectives
    run/         the code that `relaxc run` and `relaxc predict` start within a script

A module belongs at the top if several of these folders use it.
"""
