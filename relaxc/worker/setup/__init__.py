"""The steps of `plan.attach`: each checks or prepares one thing."""
