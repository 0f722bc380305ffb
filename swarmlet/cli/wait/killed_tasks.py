"""Warns of the tasks that were killed, while a command waited, because they had not exited in time."""

from collections import Counter
from collections.abc import Iterator

from swarmlet.api import pb
from swarmlet.api.taskstate import is_terminal
from swarmlet.rules.tasks.stop_settings import grace_period_ns, stop_signal
from swarmlet.util.plurals import counted
from swarmlet.util.quantities import format_duration


class KilledTasks:
    def __init__(self) -> None:
        self._seen_alive: set[str] = set()
        self._killed: Counter[tuple[str, str, int]] = Counter()
        """By service name, stop signal and grace period."""

    def observe(self, task: pb.Task) -> None:
        """Records a version of a task. Tasks that had ended before the command began do not count."""
        if not is_terminal(task.status.state):
            self._seen_alive.add(task.id)
        elif task.id in self._seen_alive:
            self._seen_alive.remove(task.id)
            if task.status.killed_after_grace:
                self._killed[task.service_name, stop_signal(task), grace_period_ns(task)] += 1

    def warnings(self) -> Iterator[str]:
        for (service, signal, period_ns), count in self._killed.items():
            yield (
                f"Warning: {counted(count, 'task')} of {service} did not exit within "
                f"{format_duration(period_ns)} of the stop signal ({signal or 'SIGTERM by default'}), and "
                f"{'was' if count == 1 else 'were'} killed. If the program ignores the signal, start it with "
                "`exec` and --init (init: true). If it needs more time, raise --stop-grace-period "
                "(stop_grace_period)."
            )
