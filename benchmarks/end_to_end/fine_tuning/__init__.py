"""Times the fine-tuning of a pretrained model on a slow link: under `relaxc run`, with DDP, and on one host alone."""
