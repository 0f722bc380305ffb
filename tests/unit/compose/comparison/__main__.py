"""Compares the projects of many seeds, and prints each difference. One seed also prints its files."""

# ruff: noqa: T201
import argparse
import sys
from collections import Counter
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.unit.compose.comparison.generator import generate
from tests.unit.compose.comparison.judge import DIFFER, REFUSED, compare

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--seeds", required=True, metavar="FIRST[-LAST]")
first, _, last = parser.parse_args().seeds.partition("-")
counts = Counter()
for seed in range(int(first), int(last or first) + 1):
    project = generate(seed)
    with TemporaryDirectory() as directory:
        verdict = compare(project, Path(directory).resolve() / "shop")
    counts[f"{REFUSED}: {verdict.detail}" if verdict.outcome == REFUSED else verdict.outcome] += 1
    if not last:
        print(project)
    if verdict.outcome == DIFFER or not last:
        print(f"seed {seed}: {verdict.detail}", flush=True)
for outcome, count in counts.most_common():
    print(f"{count:6} {outcome}")
sys.exit(DIFFER in counts)
