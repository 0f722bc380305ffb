"""The values of a scrape as text for Prometheus, with the client library's metrics of the process."""

from collections.abc import Iterable, Mapping
from itertools import accumulate

from prometheus_client import CollectorRegistry, GCCollector, PlatformCollector, ProcessCollector, core
from prometheus_client.exposition import generate_latest
from prometheus_client.registry import Collector

from swarmlet.node.metrics.catalogue import Kind, Metric, Samples
from swarmlet.util.histogram import Histogram

_PROCESS = CollectorRegistry()
for _collector in (ProcessCollector, PlatformCollector, GCCollector):
    _collector(registry=_PROCESS)


def exposition(samples: Samples) -> bytes:
    """Returns the samples in Prometheus's text format. May be called in a thread."""
    return generate_latest(_SamplesCollector(samples)) + generate_latest(_PROCESS)


class _SamplesCollector(Collector):
    def __init__(self, samples: Samples) -> None:
        self._samples = samples

    def collect(self) -> Iterable[core.Metric]:
        return [_family(metric, values) for metric, values in self._samples.values.items()]


def _family(metric: Metric, values: Mapping[tuple[str, ...], float | Histogram]) -> core.Metric:
    """Converts a metric and its values, by labels, to a Prometheus metric family."""
    if metric.kind is Kind.HISTOGRAM:
        histograms = core.HistogramMetricFamily(metric.name, metric.meaning, labels=metric.labels)
        for labels, value in values.items():
            assert isinstance(value, Histogram), metric.name
            histograms.add_metric(labels, _cumulative_buckets(value), value.sum)
        return histograms
    kind = core.CounterMetricFamily if metric.kind is Kind.COUNTER else core.GaugeMetricFamily
    family = kind(metric.name, metric.meaning, labels=metric.labels)
    for labels, value in values.items():
        assert not isinstance(value, Histogram), metric.name
        family.add_metric(labels, value)
    return family


def _cumulative_buckets(histogram: Histogram) -> list[tuple[str, float]]:
    names = [*(str(bound) for bound in histogram.bounds), "+Inf"]
    return list(zip(names, accumulate(histogram.counts), strict=True))
