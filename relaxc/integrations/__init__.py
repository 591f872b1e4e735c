"""Plans in the training loops of other libraries: transformers, accelerate and Lightning.

Like `relaxc run`, each integration puts `relaxc.DistributedDataParallel` in the place of torch's class. It also
evaluates and saves the average of the workers, keeps the plan's state in checkpoints, and logs the plan's metrics.
"""
