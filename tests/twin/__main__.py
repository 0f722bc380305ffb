"""Plays seeds on Docker Compose and on Swarmlet, and prints what differs. Needs root.

python -m tests.twin --seeds 1-40                    about 500 commands
python -m tests.twin --seeds 1-9 --source 216062fb   another version: a commit, or a checkout's folder
python -m tests.twin --replay FILE...                the steps that a finding has printed
"""

import argparse
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from tests.released import sources
from tests.twin.generator import generate
from tests.twin.play import Finding, Result, play, read_script
from tests.twin.project import Step
from tests.twin.shrink import guesses, shrink
from tests.twin.sites import Sites, running_sites


def main() -> int:
    given = _arguments()
    scripts = {f"seed {seed}": generate(seed, given.acts) for seed in given.seeds}
    scripts |= {str(file): read_script(file.read_text()) for file in given.replay}
    with ExitStack() as stack:
        source = Path(given.source).resolve()
        if not source.is_dir():
            source = Path(stack.enter_context(tempfile.TemporaryDirectory()), "source")
            sources.extract(given.source, source, "swarmlet")
        sites = stack.enter_context(running_sites(source))
        pool = ThreadPoolExecutor(given.jobs)
        stack.callback(pool.shutdown, wait=False, cancel_futures=True)
        began = time.monotonic()
        results = list(pool.map(partial(_play_aloud, sites, given.verbose), scripts, scripts.values()))
        _summarize(results, time.monotonic() - began)
        found = [
            (name, each) for name, result in zip(scripts, results, strict=True) for each in result.findings
        ]
        found.sort(key=lambda pair: len(pair[1].steps), reverse=True)
        shortest = {finding.gist: (name, finding) for name, finding in found}
        if given.shrink:
            list(pool.map(lambda pair: _shrink_aloud(sites, given.shrink, *pair), shortest.values()))
    return 1 if found else 0


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--seeds", type=_seeds, default=[], help="such as 1-40, or 3,7")
    parser.add_argument("--replay", type=Path, nargs="+", default=[], metavar="FILE")
    parser.add_argument("--source", default=str(sources.ROOT), help="the version of Swarmlet")
    parser.add_argument("--acts", type=int, default=12, help="commands for each seed (12)")
    parser.add_argument("--jobs", type=int, default=4, help="projects side by side (4)")
    parser.add_argument("--shrink", type=float, default=180, help="seconds for each kind of finding (180)")
    parser.add_argument("--verbose", action="store_true", help="also print what Swarmlet refuses")
    given = parser.parse_args()
    if not given.seeds and not given.replay:
        parser.error("give --seeds or --replay")
    return given


def _seeds(text: str) -> list[int]:
    ranges = (part.split("-") for part in text.split(","))
    return [seed for ends in ranges for seed in range(int(ends[0]), int(ends[-1]) + 1)]


def _play_aloud(sites: Sites, is_verbose: bool, name: str, steps: list[Step]) -> Result:
    result = play(sites, steps)
    lines = [f"# {name}: {result.acts} acts, {len(result.refusals)} refused, {len(result.findings)} findings"]
    lines += [f"#   refused {refusal}" for refusal in result.refusals if is_verbose]
    _say("\n".join([*lines, *(f"\n{finding}\n" for finding in result.findings)]))
    return result


def _summarize(results: list[Result], seconds: float) -> None:
    acts, refused = sum(each.acts for each in results), sum(len(each.refusals) for each in results)
    findings = sum(len(each.findings) for each in results)
    _say(f"# {acts} acts in {seconds:.0f} s: {refused} refused, {findings} findings")
    for words, times in Counter(words for each in results for words in each.listed).most_common():
        _say(f"#   {times} differed as the manual lists: {words}")


def _shrink_aloud(sites: Sites, seconds: float, name: str, finding: Finding) -> None:
    smallest = finding

    def fails(steps: list[Step]) -> bool:
        nonlocal smallest
        same = [each for each in play(sites, steps).findings if each.gist == finding.gist]
        smallest = same[0] if same else smallest
        return bool(same)

    any(map(fails, guesses(finding.steps, finding.differences[0])))
    shrink(smallest.steps, fails, seconds)
    _say(f"\n# {name}, shrunk from {len(finding.steps)} steps to {len(smallest.steps)}\n{smallest}")


def _say(text: str) -> None:
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


if __name__ == "__main__":
    raise SystemExit(main())
