"""Has the profile of a model: how long an iteration takes, and when each weight and gradient is used."""
