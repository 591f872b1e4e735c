"""Measures how soon a pretrained model reaches a held-out loss on a slow link, with DDP and under `relaxc run`."""
