"""SwarmSGD's study (Nadiradze et al. 2021), at a small scale. docs/studies/swarm-sgd.md has the results."""
