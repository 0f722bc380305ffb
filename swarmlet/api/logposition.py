"""Remembers how far tasks' logs have been read, to continue elsewhere without losing or repeating a line.

Used where the source of the lines can be lost: by the leader for a node's session, by clients for the
leader. Lines are identified by task, stream and time, and by their number if several have the same time.
"""

from collections import OrderedDict
from collections.abc import Collection, Iterable
from datetime import datetime

from swarmlet.api import pb

DISORDER_NS = 2_000_000_000
"""How far out of order the lines of a task's stdout and stderr may arrive."""
SOURCES_MAX = 50_000
"""A crash loop adds tasks without end. The streams that were silent longest are forgotten, and may repeat."""

type _Source = tuple[str, pb.LogStream.ValueType]


class LogPosition:
    def __init__(self, options: pb.LogOptions, began: datetime) -> None:
        """Starts tracking a log request that was first made with `options` at `began`."""
        self._options = options
        self._began = began
        self._last: OrderedDict[_Source, tuple[int, int]] = OrderedDict()
        """By task and stream: the newest time, and how many lines had it."""
        self._repeated: dict[_Source, tuple[int, int]] = {}
        """The same at the time of resuming: lines up to there are duplicates."""

    def new_of(self, lines: Iterable[pb.LogLine]) -> list[pb.LogLine]:
        """Advances the position, and returns the lines that were not already seen before resuming."""
        return [line for line in lines if self._take(line)]

    def resumed(self, task_ids: Collection[str] | None = None) -> pb.LogOptions:
        """Returns the log options that resume at this position, for these tasks or for all."""
        options = pb.LogOptions()
        options.CopyFrom(self._options)
        newest: dict[str, int] = {}
        for source, last in self._last.items():
            task_id = source[0]
            if task_ids is None or task_id in task_ids:
                self._repeated[source] = last
                newest[task_id] = max(newest.get(task_id, 0), last[0])
        for task_id, time_ns in newest.items():
            options.since_of_task[task_id].FromNanoseconds(max(0, time_ns - DISORDER_NS))
        if options.follow and options.tail >= 0:
            # For a task that had logged nothing, the tail is not enough: all lines are new.
            options.tail = -1
            began = pb.LogOptions()
            began.since.FromDatetime(self._began)
            if began.since.ToNanoseconds() > options.since.ToNanoseconds():
                options.since.CopyFrom(began.since)
        return options

    def _take(self, line: pb.LogLine) -> bool:
        """Advances the position past the line. Returns False if it is a duplicate."""
        source = (line.task_id, line.stream)
        time_ns = line.timestamp.ToNanoseconds()
        repeated_ns, count = self._repeated.get(source, (0, 0))
        if time_ns < repeated_ns:
            return False
        if time_ns == repeated_ns and count:
            self._repeated[source] = (repeated_ns, count - 1)
            return False
        self._repeated.pop(source, None)
        newest_ns, line_count = self._last.get(source, (0, 0))
        if time_ns >= newest_ns:
            self._last[source] = (time_ns, line_count + 1 if time_ns == newest_ns else 1)
            self._last.move_to_end(source)
            if len(self._last) > SOURCES_MAX:
                self._repeated.pop(self._last.popitem(last=False)[0], None)
        return True


def options_for(task_id: str, options: pb.LogOptions) -> pb.LogOptions:
    """Returns the log options for one task, with its own `since` if it has one."""
    if task_id not in options.since_of_task:
        return options
    chosen = without_tail(options)
    chosen.since.CopyFrom(options.since_of_task[task_id])
    return chosen


def without_tail(options: pb.LogOptions) -> pb.LogOptions:
    """Returns a copy of the options for a task whose lines are all new, such as one that starts later."""
    chosen = pb.LogOptions()
    chosen.CopyFrom(options)
    chosen.tail = -1
    return chosen
