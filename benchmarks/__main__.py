"""Measure scenarios, or write the pages with `render`. A run resumes where the last one stopped."""

import argparse
import signal
import sys

from . import scenarios


def main() -> int:
    names = scenarios.names()
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description=__doc__)
    parser.add_argument("what", nargs="*", metavar="SCENARIO", help=f"{', '.join(names)} (default: all); or render")
    parser.add_argument("--quick", action="store_true", help="each case once at a tiny size, to see that it works")
    parser.add_argument("--rounds", type=int, default=3, help="rounds to have in the end (default: 3)")
    parser.add_argument("--only", default="", metavar="TEXT", help="only cases with this in their name; not stored")
    parser.add_argument("--fresh", action="store_true", help="forget the stored samples")
    parser.add_argument("--loop", choices=("asyncio", "uvloop"), default="uvloop", help="default: uvloop")
    parser.add_argument("--publish", action="store_true", help="put each finished scenario into the pages")
    steal = "also accept samples of which the hypervisor takes this share of a core; the page counts them"
    parser.add_argument("--steal", type=float, default=0.0, metavar="SHARE", help=steal)
    parser.add_argument("--baseline", action="store_true", help="count calls, and store them for the tests to compare")
    arguments = parser.parse_args()
    if unknown := [name for name in arguments.what if name not in (*names, "render")]:
        parser.error(f"no scenario {unknown[0]!r}: {', '.join(names)}")
    if arguments.baseline:
        from .counts import JOBS, count_calls, store_baseline

        store_baseline({name: count_calls(job) for name, job in JOBS.items()})
        return 0

    from .harness.running import Options, render, run_all  # late, so that --help is instant

    try:
        options = Options(**{name: getattr(arguments, name) for name in Options.__annotations__})
    except ValueError as error:
        parser.error(str(error))
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell starts background jobs with it ignored
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))  # or the servers would stay
    chosen = [name for name in arguments.what or names if name != "render"]
    try:
        failures = run_all(chosen, options) if chosen else []
    except KeyboardInterrupt:
        print("interrupted: the same command without --fresh continues", file=sys.stderr)
        return 130
    if "render" in arguments.what:
        render()
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
