"""Defines the callbacks through which a worker calls elastic training."""

from relaxc.worker.base_worker import BaseWorker


class Recovery:
    """A layer that lets the run go on when another worker is lost.

    If a worker is lost under such a layer, the current step is *aborted*, and no error is raised. The step's remaining
    calls do nothing, and the optimizer gets no gradients. The layer then restarts the plan with other workers.

    Outside of elastic training, a worker has this base class, whose methods do nothing.
    """

    def between_steps(self, worker: BaseWorker) -> None:
        """Before an iteration's first training pass. The layer may restart the plan only here and in `after_drain`."""

    def agree_on_abort(self, worker: BaseWorker) -> None:
        """Abort the step on all processes of this worker, or on none."""

    def before_programs(self) -> None:
        """At the end of a backward pass that isn't aborted, before the programs read the gradients."""

    def after_means(self) -> None:
        """At the end of a backward pass that isn't aborted, when the gradients hold their means."""

    def before_step(self, worker: BaseWorker) -> None:
        """Before the plan's part of a step that is made or skipped."""

    def after_update(self, worker: BaseWorker) -> None:
        """After the optimizer's update, and before the plan sends anything that depends on it."""

    def after_step(self, worker: BaseWorker, index: int) -> None:
        """After the step of optimizer `index`, also if it was skipped or aborted."""

    def end_if_preempted(self, worker: BaseWorker) -> None:
        """Between two steps, end the process if any process of this worker has received SIGTERM."""

    def before_detach(self) -> None:
        """Before the worker waits for its last exchanges."""

    def after_drain(self, worker: BaseWorker) -> None:
        """After the last exchanges. The layer may still restart the plan, to hand its state to other workers."""

    def close(self) -> None:
        """At the end of a detach, also after an error."""
