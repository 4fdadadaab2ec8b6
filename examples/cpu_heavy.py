"""Count the primes below five million in twenty CPU-heavy jobs, on four worker processes.

In this folder, with batchq installed:

    python cpu_heavy.py

The script starts its own pool, which uses a temporary spool. The jobs get retries, a time limit and crash recovery.
"""

from math import isqrt

from batchq import App

app = App()

BELOW, STEP = 5_000_000, 250_000


# batch_claim=False turns off prefetching, so each of these long jobs goes to the first free worker.
@app.job(timeout=120, batch_claim=False)
def count_primes(low: int) -> int:
    """Count the primes in range(low, low + STEP)."""
    high = low + STEP
    is_prime = bytearray([1]) * STEP
    for n in range(2, isqrt(high) + 1):
        for multiple in range(max(n * n, -(-low // n) * n), high, n):
            is_prime[multiple - low] = 0
    return sum(is_prime[max(0, 2 - low) :])


if __name__ == "__main__":
    with app.pool(4):
        # map raises JobDead if a job fails its last attempt.
        total = sum(count_primes.map(range(0, BELOW, STEP)))
    print(f"{total} primes below {BELOW}")
