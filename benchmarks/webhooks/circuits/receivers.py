"""Models of receivers that fail in different ways."""

import itertools
import math
from collections import Counter
from collections.abc import Callable
from typing import NamedTuple


class Answer(NamedTuple):
    #: None if no connection is made.
    status: int | None
    latency_s: float = 0.02
    retry_after_s: int | None = None


OK = Answer(200, 0.1)
FORBIDDEN = Answer(403)
NOT_FOUND = Answer(404)
REFUSED = Answer(429)
ERROR = Answer(500, 0.1)
BAD_GATEWAY = Answer(502)
DOWN = Answer(503)
GATEWAY_TIMEOUT = Answer(504, 5)
UNREACHABLE = Answer(None)

#: Takes the time in seconds, and a random number that depends only on the event and its attempt.
Receiver = Callable[[float, float], Answer]


def healthy(now_s: float, luck: float) -> Answer:
    return OK


def down(seconds: float, answer: Answer = DOWN, then: Receiver = healthy) -> Receiver:
    return lambda now_s, luck: answer if now_s < seconds else then(now_s, luck)


def down_between(start_s: float, end_s: float) -> Receiver:
    return lambda now_s, luck: ERROR if start_s < now_s < end_s else OK


def flapping(crashes: int, then: Receiver = healthy) -> Receiver:
    """Crashes after every 12 successes, and takes 20 seconds to restart."""
    served = 0
    back_at_s = 0.0

    def answer(now_s: float, luck: float) -> Answer:
        nonlocal crashes, served, back_at_s
        if crashes and served == 12:
            crashes -= 1
            served = 0
            back_at_s = now_s + 20
        if now_s < back_at_s:
            return DOWN
        served += 1
        return OK if crashes else then(now_s, luck)

    return answer


def bucket(rate: float, size: float, *, says_when: bool = False, refusal: Answer = REFUSED) -> Receiver:
    """Limits its callers with a token bucket. With `says_when`, a refusal has a Retry-After header."""
    tokens = size
    filled_at_s = 0.0

    def answer(now_s: float, luck: float) -> Answer:
        nonlocal tokens, filled_at_s
        tokens = min(size, tokens + (now_s - filled_at_s) * rate)
        filled_at_s = now_s
        if tokens >= 1:
            tokens -= 1
            return OK
        return refusal._replace(retry_after_s=math.ceil((1 - tokens) / rate)) if says_when else refusal

    return answer


def window(calls: int, seconds: float, *, says_when: bool = False) -> Receiver:
    """Has a quota that resets at fixed times."""
    used: Counter[float] = Counter()

    def answer(now_s: float, luck: float) -> Answer:
        number, elapsed_s = divmod(now_s, seconds)
        used[number] += 1
        if used[number] <= calls:
            return OK
        return REFUSED._replace(retry_after_s=math.ceil(seconds - elapsed_s)) if says_when else REFUSED

    return answer


def bad_server(servers: int) -> Receiver:
    """Passes requests to its servers in turn, one of which is broken."""
    calls = itertools.count(1)
    return lambda now_s, luck: OK if next(calls) % servers else BAD_GATEWAY


def flaky(share: float) -> Receiver:
    return lambda now_s, luck: ERROR if luck < share else OK
