"""Count the primes below five million in twenty CPU-heavy jobs, and wait for their results.

In this folder, with batchq installed:

    batchq start -n 2 cpu_heavy:app       # terminal 1: two workers; Ctrl-C ends them
    python cpu_heavy.py                   # terminal 2: enqueues the ranges and waits for their sum

Jobs are stored in ./var/cpu_heavy. With BATCHQ_URL=redis://127.0.0.1:6379/0 both commands use Redis instead.
"""

from __future__ import annotations

from math import isqrt

from batchq import App

app = App(spool="./var/cpu_heavy")


# batch_claim=False turns off prefetching, so each of these long jobs goes to the first free worker.
# result=600 keeps the return value for ten minutes.
@app.job(queue="primes", timeout=120, result=600, batch_claim=False)
def count_primes(low: int, high: int) -> int:
    """Count the primes in range(low, high)."""
    is_prime = bytearray([1]) * (high - low)
    for n in range(2, isqrt(high) + 1):
        for multiple in range(max(n * n, -(-low // n) * n), high, n):
            is_prime[multiple - low] = 0
    return sum(is_prime) - sum(is_prime[: max(0, 2 - low)])


def main(below: int = 5_000_000, ranges: int = 20) -> None:
    step = below // ranges
    refs = [count_primes.enqueue(low, low + step) for low in range(0, below, step)]
    print(f"{len(refs)} ranges enqueued")
    # result() raises JobDead if the job failed permanently, and TimeoutError if it does not finish in time.
    total = sum(ref.result(timeout=300) for ref in refs)
    print(f"{total} primes below {below}")


if __name__ == "__main__":
    main()
